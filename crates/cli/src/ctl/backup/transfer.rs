//! Verifies a backup while it passes from the node to its destination.

use std::io::{self, Read};
use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use magpie_backup::{Error, Header, Manifest, Reader};
use magpie_repository::Output;

use super::destination::cannot_write;
use super::download::Download;
use crate::progress_bar::ProgressBar;

/// The most progress notes that are kept while the header is awaited: those of several hours.
const NOTES_BYTES_MAX: usize = 16 << 20;

/// A backup that is stored.
pub(super) struct Stored {
    pub(super) path: PathBuf,
    pub(super) header: Header,
    pub(super) manifest: Manifest,
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

/// Copies the backup, and verifies all checksums. `open` gets its header and its estimated size, and returns where it goes. If `check`
/// fails, the backup is not stored.
pub(super) fn copy(
    download: Download,
    bar: ProgressBar,
    open: impl FnOnce(&Header, u64) -> anyhow::Result<(Output, PathBuf)>,
    check: impl FnOnce(&Header, &Manifest) -> anyhow::Result<()>,
) -> anyhow::Result<Stored> {
    let mut tee = Tee {
        download,
        start: Vec::new(),
        output: None,
        failure: None,
    };
    let verified = verify(&mut tee, bar, open);
    let (header, manifest) = match (tee.failure, verified) {
        (Some(failure), _) => return Err(failure),
        (None, Ok(verified)) => verified,
        (None, Err(error @ Error::Failed(_))) => return Err(error.into()),
        (None, Err(error)) => return Err(anyhow!("the node sent an unusable backup: {error}")),
    };
    check(&header, &manifest)?;
    let (output, path) = tee.output.expect("the header has opened it");
    let (bytes, sha256) = output.commit().with_context(|| cannot_write(&path))?;
    Ok(Stored {
        path,
        header,
        manifest,
        bytes,
        sha256,
    })
}

fn verify(
    tee: &mut Tee,
    mut bar: ProgressBar,
    open: impl FnOnce(&Header, u64) -> anyhow::Result<(Output, PathBuf)>,
) -> Result<(Header, Manifest), Error> {
    let mut reader = Reader::open_with_progress(tee, |progress| bar.collecting(progress))?;
    match open(reader.header(), bar.total_bytes()) {
        Ok(output) => reader.input_mut().output = Some(output),
        // The next read fails.
        Err(failure) => reader.input_mut().failure = Some(failure),
    }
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
    Ok((reader.header().clone(), reader.finish()?))
}

/// Writes everything that is read from the download to the output.
struct Tee {
    download: Download,
    /// The bytes that have arrived before the output was opened.
    start: Vec<u8>,
    output: Option<(Output, PathBuf)>,
    /// The full description of the error that a read has returned.
    failure: Option<anyhow::Error>,
}

impl Tee {
    fn pass(&mut self, buffer: &mut [u8]) -> anyhow::Result<usize> {
        let count = self.download.read(buffer)?;
        let Some((output, path)) = &mut self.output else {
            anyhow::ensure!(
                self.start.len() < NOTES_BYTES_MAX,
                "the node does not finish collecting the backup; use another node"
            );
            self.start.extend(&buffer[..count]);
            return Ok(count);
        };
        let written = output
            .write(&std::mem::take(&mut self.start))
            .and_then(|()| output.write(&buffer[..count]));
        written.map(|()| count).with_context(|| cannot_write(path))
    }
}

impl Read for Tee {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.failure.is_none() {
            match self.pass(buffer) {
                Ok(count) => return Ok(count),
                Err(failure) => self.failure = Some(failure),
            }
        }
        Err(io::ErrorKind::Other.into())
    }
}
