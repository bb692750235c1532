//! `ctl backup`: downloads a backup, verifies it on the way, stores it, and reports that to the cluster.

mod destination;
mod download;
mod parts;
mod prune;
mod transfer;

use std::fmt;
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use bytesize::ByteSize;
use clap::Args;
use magpie_admin::api::backup::{BackupQuery, BaseBackup, NewBackup, StoredBackup};
use magpie_admin_client::NodeHttp;
use magpie_backup::{Header, Manifest, Name};
use magpie_repository::{
    Catalog, Identities, Listing, Location, Output, Recipient, Sidecar, Upload, Wanted, is_misdated,
};
use magpie_state::ClusterId;
use magpie_terminal::Interrupt;
use serde_json::json;

use crate::progress_bar::ProgressBar;
use crate::stored_backup::now;
use destination::{Destination, cannot_write};
use download::Download;
use parts::Parts;
use transfer::Stored;

/// After a signal, the command has this long to remove its partial file.
const CLEAN_UP_WITHIN: Duration = Duration::from_secs(3);
/// How often a backup is taken again because another job has taken its name.
const COLLISIONS_MAX: usize = 3;

/// Where the backup goes, and what it holds.
#[derive(Args, Debug)]
pub(super) struct BackupArgs {
    /// The file to write or replace; - is standard output. In a directory or under s3://BUCKET/PREFIX, the file is named after the time.
    /// S3 takes the usual AWS_* variables
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// In a directory or S3: keep this cluster's newest COUNT full backups, each with its incremental ones, and remove its older ones
    #[arg(long, value_name = "COUNT", value_parser = parse_keep)]
    keep: Option<NonZeroUsize>,
    /// In a directory or S3: leave out the history that this cluster's newest backup there has. Takes a full backup if that cannot be continued
    #[arg(long)]
    incremental: bool,
    /// With --incremental: take a full backup when the last one is this old
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = humantime::parse_duration, requires = "incremental")]
    full_every: Duration,
    /// Encrypt to this public key of age-keygen; may be repeated, and any one of the private keys can decrypt
    #[arg(long, value_name = "AGE_RECIPIENT")]
    encrypt_to: Vec<String>,
    /// Leave out message history. It then begins at the restore
    #[arg(long)]
    no_history: bool,
    /// In a directory or S3: write each partition's history as a file of its own, so that a restore can read them in parallel
    #[arg(long)]
    per_partition: bool,
    /// With --per-partition: the number of partitions that are written at once
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=32), requires = "per_partition")]
    parallel: u8,
}

/// One run of the command.
struct Job<'a> {
    args: &'a BackupArgs,
    node: &'a NodeHttp,
    json: bool,
    recipients: Vec<Recipient>,
    interrupt: Interrupt,
    started: Instant,
}

/// Why an incremental backup that the node has sent could not be restored.
#[derive(Debug)]
struct BrokenChain(String);

impl fmt::Display for BrokenChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl BackupArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        // Clap's own error would repeat the value, which may be a private key.
        let recipients = self
            .encrypt_to
            .iter()
            .map(|it| it.parse().map_err(|why| anyhow!("--encrypt-to: {why}")));
        let job = Job {
            args: self,
            node,
            json,
            recipients: recipients.collect::<Result<_, _>>()?,
            interrupt: Interrupt::listen(Some(CLEAN_UP_WITHIN))?,
            started: Instant::now(),
        };
        let needs_directory = self
            .keep
            .map(|_| "--keep")
            .or_else(|| self.incremental.then_some("--incremental"))
            .or_else(|| self.per_partition.then_some("--per-partition"));
        match Destination::open(&self.file, needs_directory)? {
            Destination::File(upload, path) => println!("{}", job.take_as(upload, path)?),
            // The stream may be standard output, also under another name.
            Destination::Stream(upload, path) => eprintln!("{}", job.take_as(upload, path)?),
            Destination::Dated(location) => job.take_dated(&location)?,
        }
        Ok(())
    }
}

impl Job<'_> {
    /// Takes a full backup, and returns its summary.
    fn take_as(&self, upload: Box<dyn Upload>, path: PathBuf) -> anyhow::Result<String> {
        let stored = transfer::copy(
            self.download(None),
            ProgressBar::new(),
            |_, _| self.output(Ok(upload), path),
            |_, _| Ok(()),
        )?;
        Ok(self.report(&stored, 0))
    }

    fn take_dated(&self, location: &Location) -> anyhow::Result<()> {
        let (mut collisions, mut broken) = (0, None);
        let (name, cluster) = loop {
            match self.add_to(location, broken.as_ref()) {
                Err(error) if error.is::<BrokenChain>() && broken.is_none() => {
                    broken = error.downcast().ok()
                }
                Err(error) if is_collision(&error) && collisions < COLLISIONS_MAX => {
                    eprintln!(
                        "magpie: another job has written a backup of the same name, so this one starts again"
                    );
                    collisions += 1;
                }
                added => break added?,
            }
        };
        let Some(keep) = self.args.keep else {
            return Ok(());
        };
        prune::run(location, &self.args.file, cluster, keep, name)
            .context("the backup is complete, but older ones cannot be removed")
    }

    /// Takes a backup, and returns its name and its cluster. It is a full one if the chain is `broken`.
    fn add_to(
        &self,
        location: &Location,
        broken: Option<&BrokenChain>,
    ) -> anyhow::Result<(Name, ClusterId)> {
        let args = self.args;
        let listing = Listing::of(location)
            .with_context(|| format!("{} cannot be listed", args.file.display()))?;
        let now = now();
        let mut recipients = Vec::from_iter(self.recipients.iter().map(Recipient::to_string));
        recipients.sort_unstable();
        let base = match args.incremental {
            true if let Some(why) = broken => Some(Err(why.to_string())),
            true => {
                let last = self.node.last_backup().read()?;
                let wanted = Wanted {
                    cluster: ClusterId::parse(&last.cluster_id)
                        .context("the node has not reported its cluster")?,
                    now,
                    full_every: args.full_every,
                    recipients: &recipients,
                    omits_history: args.no_history,
                };
                Some(Catalog::read(&listing, &Identities::default(), now).base(&wanted))
            }
            false => None,
        };
        // Scripts that were written for plain backups expect no other files in their directory.
        let has_sidecar = args.incremental
            || args.per_partition
            || !recipients.is_empty()
            || Location::is_url(&args.file)
            || listing.has_sidecars();
        if let Some(last) = listing
            .backups()
            .last()
            .filter(|it| is_misdated(it.time, now))
        {
            eprintln!(
                "magpie: warning: {last} is dated after this machine's clock. If this clock is wrong, correct it: `restore --at` goes by these dates"
            );
        }
        let time = listing.next_time(now);
        let name = |is_incremental| Name {
            time,
            is_incremental,
            is_encrypted: !recipients.is_empty(),
        };

        let offered = base.as_ref().and_then(|it| it.as_ref().ok());
        let open = |header: &Header, bytes| {
            let name = name(header.base.is_some()).to_string();
            self.output(location.create(&name, bytes), location.path(&name))
        };
        let mut parts = None;
        let stored = transfer::copy(
            self.download(offered),
            ProgressBar::new(),
            open,
            |header, manifest| {
                if header.per_partition {
                    parts = Some(Parts::take(
                        self,
                        location,
                        name(header.base.is_some()),
                        (header, manifest),
                    )?);
                }
                check_base(location, header, manifest)
            },
        )?;
        let part_bytes = parts.map(Parts::keep).unwrap_or_default();
        let (name, continued) = (
            name(stored.header.base.is_some()),
            offered.filter(|_| stored.header.base.is_some()),
        );
        if has_sidecar {
            let sidecar = stored.sidecar(name, recipients.clone(), continued);
            let written = Sidecar {
                part_bytes: part_bytes.clone(),
                ..sidecar
            }
            .write(location);
            written.map_err(|error| anyhow!("the backup is complete, but the next one cannot continue it: {}.json cannot be written: {error}", stored.path.display()))?;
        }
        let not_offered = base.as_ref().and_then(|it| it.as_ref().err());
        if let Some(why) = not_offered.or(stored.header.why_full.as_ref()) {
            eprintln!("magpie: this is a full backup, because {why}");
        }
        println!("{}", self.report(&stored, part_bytes.iter().sum()));
        Ok((name, stored.header.cluster))
    }

    fn download(&self, base: Option<&Sidecar>) -> Download {
        let base = base.cloned().map(|it| BaseBackup {
            name: it.name,
            cluster_id: it.cluster_id,
            id: it.id,
            indexes: it.indexes,
            full_indexes: it.full_indexes,
        });
        let request = NewBackup {
            base,
            per_partition: self.args.per_partition.then_some(true),
        };
        let history = self.args.no_history.then_some(false);
        let call = self.node.backup(&BackupQuery { history }, &request);
        Download::start(call, self.interrupt.clone())
    }

    fn output(
        &self,
        upload: io::Result<Box<dyn Upload>>,
        path: PathBuf,
    ) -> anyhow::Result<(Output, PathBuf)> {
        let output = upload.and_then(|it| Output::new(it, &self.recipients));
        Ok((output.with_context(|| cannot_write(&path))?, path))
    }

    /// Records the backup in the cluster, and returns its summary.
    fn report(
        &self,
        Stored {
            path,
            header,
            bytes,
            ..
        }: &Stored,
        part_bytes: u64,
    ) -> String {
        let bytes = bytes + part_bytes;
        let started_ms = Some(header.started_ms);
        // Monitoring must not show a backup that nothing has kept.
        if path == Path::new("/dev/null") {
            eprintln!("magpie: this backup is discarded, so it does not count as the last one");
        } else if let Err(error) = self.node.record_backup(&StoredBackup { started_ms }).send() {
            eprintln!(
                "magpie: warning: the backup is complete, but monitoring will not show it: {error:#}"
            );
        }
        let (file, seconds) = (
            path.display().to_string(),
            self.started.elapsed().as_secs_f64(),
        );
        let (cluster, base) = (
            header.cluster.to_string(),
            header.base.as_ref().map(|it| &it.name),
        );
        match self.json {
            true => format!(
                "{:#}",
                json!({ "file": file, "bytes": bytes, "cluster_id": cluster, "started_ms": started_ms, "base": base })
            ),
            false if header.per_partition => format!(
                "wrote {file} and a part for each partition: {} in {seconds:.1} s",
                ByteSize(bytes)
            ),
            false => format!("wrote {file}: {} in {seconds:.1} s", ByteSize(bytes)),
        }
    }
}

impl Stored {
    fn sidecar(&self, name: Name, recipients: Vec<String>, base: Option<&Sidecar>) -> Sidecar {
        Sidecar {
            name: name.to_string(),
            cluster_id: self.header.cluster.to_string(),
            id: self.header.id.clone(),
            started_ms: self.header.started_ms,
            bytes: self.bytes,
            sha256: self.sha256.clone(),
            recipients,
            omits_history: self.header.omits_history,
            base: base.map(|it| it.name.clone()),
            increments: base.map_or(0, |it| it.increments + 1),
            indexes: self.manifest.indexes(),
            full_indexes: base
                .map_or_else(|| self.manifest.indexes(), |it| it.full_indexes.clone()),
            part_bytes: Vec::new(),
        }
    }
}

/// Two clusters with the same schedule choose the same name.
fn is_collision(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<io::Error>()
        .is_some_and(|it| it.kind() == io::ErrorKind::AlreadyExists)
}

/// Runs just before a backup is stored, which may be hours after its base was chosen.
fn check_base(location: &Location, header: &Header, manifest: &Manifest) -> anyhow::Result<()> {
    let Some(base) = &header.base else {
        return Ok(());
    };
    let listing = Listing::of(location).context("the backups cannot be listed")?;
    let why = if (base.indexes.iter().zip(manifest.indexes())).any(|(base, own)| *base > own) {
        "has later log positions than the cluster, whose data must have been rolled back"
    } else if !Name::parse(&base.name).is_some_and(|it| listing.has(it)) {
        "was removed while this job was continuing it"
    } else {
        return Ok(());
    };
    Err(anyhow!(BrokenChain(format!("{} {why}", base.name))))
}

fn parse_keep(text: &str) -> Result<NonZeroUsize, &'static str> {
    text.parse()
        .map_err(|_| "it must be a number from 1 on; omit --keep to keep all backups")
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_incremental_backup_is_not_stored_once_its_base_is_removed() {
        let (dir, name) = (
            tempfile::tempdir().unwrap(),
            "magpie-20261229T170000Z.backup",
        );
        let header = Header {
            per_partition: false,
            part: None,
            is_import: false,
            id: None,
            why_full: None,
            release: String::new(),
            data_format: magpie_state::Version::NEWEST,
            cluster: ClusterId(1),
            partitions: 0,
            started_ms: 0,
            omits_history: false,
            base: Some(magpie_backup::Base {
                name: name.to_owned(),
                indexes: Vec::new(),
            }),
        };
        let location = Location::open(dir.path()).unwrap();
        let check = || {
            check_base(
                &location,
                &header,
                &Manifest {
                    sections: Vec::new(),
                },
            )
        };
        assert!(check().unwrap_err().is::<BrokenChain>());
        std::fs::write(location.path(name), "").unwrap();
        check().unwrap();
    }
}
