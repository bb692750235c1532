//! `ctl backup`: downloads a backup, verifies it on the way, stores it, and reports that to the cluster.

mod destination;
mod download;
mod progress_bar;

use std::io::{self, Read};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use bytesize::ByteSize;
use clap::Args;
use magpie_admin::api::backup::StoredBackup;
use magpie_backup::{Error, Header, Reader};
use serde_json::json;

use crate::interrupt::Interrupt;
use crate::node_http::{Method, NodeHttp};
use destination::Destination;
use download::Download;
use progress_bar::ProgressBar;

/// After a signal, the command has this long to remove its partial file.
const CLEAN_UP_WITHIN: Duration = Duration::from_secs(3);

/// Where the backup goes, and what it holds.
#[derive(Args, Debug)]
pub(super) struct BackupArgs {
    /// The file to write or replace; - is standard output. In a directory, the file is named after the time
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// If FILE is a directory: keep the newest COUNT backups there, and remove older ones
    #[arg(long, value_name = "COUNT")]
    keep: Option<NonZeroUsize>,
    /// Leave out message history. It then begins at the restore
    #[arg(long)]
    no_history: bool,
}

impl BackupArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let started = Instant::now();
        let interrupt = Interrupt::listen(Some(CLEAN_UP_WITHIN))?;
        let mut destination = Destination::open(&self.file, self.keep)?;
        let download = Download::start(node, self.no_history, interrupt);
        let (header, bytes) = copy(download, &mut destination)?;
        let stored = destination.commit()?;
        let started_ms = Some(header.started_ms);
        if let Err(error) = node.send(Method::Put, "/backup/last", &StoredBackup { started_ms }) {
            eprintln!(
                "magpie: warning: the backup is complete, but monitoring will not show it: {error:#}"
            );
        }
        let name = stored.path.display();
        let summary = match json {
            true => {
                let (file, cluster) = (name.to_string(), header.cluster.to_string());
                let summary = json!({ "file": file, "bytes": bytes, "cluster_id": cluster, "started_ms": started_ms });
                format!("{summary:#}")
            }
            false => {
                let seconds = started.elapsed().as_secs_f64();
                format!("wrote {name}: {} in {seconds:.1} s", ByteSize(bytes))
            }
        };
        match stored.is_stream {
            // The stream may be standard output, also under another name.
            true => eprintln!("{summary}"),
            false => println!("{summary}"),
        }
        match self.keep {
            Some(keep) => destination::prune(&stored.path, keep)
                .context("the backup is complete, but older ones cannot be removed"),
            None => Ok(()),
        }
    }
}

/// Copies the backup to its destination, and verifies all checksums. Returns its header and size.
fn copy(download: Download, destination: &mut Destination) -> anyhow::Result<(Header, u64)> {
    let mut tee = Tee {
        download,
        destination,
        failure: None,
    };
    let error = match verify(&mut tee) {
        Ok(verified) => return Ok(verified),
        Err(error) => error,
    };
    Err(match (tee.failure, error) {
        (Some(failure), _) => failure,
        (None, error @ Error::Failed(_)) => error.into(),
        (None, error) => anyhow!("the node sent an unusable backup: {error}"),
    })
}

fn verify(input: impl Read) -> Result<(Header, u64), Error> {
    let mut bar = ProgressBar::new();
    let mut reader = Reader::open_with_progress(input, |progress| bar.collecting(progress))?;
    while reader.next_section()?.is_some() {
        while reader.next_row()?.is_some() {
            bar.downloading(reader.offset(), reader.offset());
        }
    }
    let (rows_bytes, mut history_bytes) = (reader.offset(), 0);
    while reader.next_piece()?.is_some() {
        // Each row of a piece is a block of messages.
        while let Some((_, block)) = reader.next_row()? {
            history_bytes += block.len() as u64;
            bar.downloading(rows_bytes + history_bytes, reader.offset());
        }
    }
    Ok((reader.header().clone(), reader.offset()))
}

/// Writes everything that is read from the download to the destination.
struct Tee<'a> {
    download: Download,
    destination: &'a mut Destination,
    /// The full description of the error that a read has returned.
    failure: Option<anyhow::Error>,
}

impl Read for Tee<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let copied = self.download.read(buffer).and_then(|count| {
            self.destination.write(&buffer[..count])?;
            Ok(count)
        });
        copied.map_err(|failure| {
            self.failure = Some(failure);
            io::ErrorKind::Other.into()
        })
    }
}
