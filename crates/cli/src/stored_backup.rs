//! Finds the backup that the arguments of `restore` or `inspect` name, and decrypts it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytesize::ByteSize;
use clap::Args;
use jiff::Timestamp;
use jiff::civil::Date;
use magpie_backup::{Name, Repository};
use magpie_failpoint::wall_ms;
use magpie_repository::{Catalog, Entry, Identities, Listing, Location, NoChoice, Unidentified};
use magpie_restore::BackupSource;
use magpie_state::ClusterId;

use crate::progress_bar::ProgressBar;

/// The most unidentified backups that get a warning each.
const WARNINGS_MAX: usize = 20;

/// The choice among the backups of a directory, and their keys.
#[derive(Args, Debug)]
pub(crate) struct ChoiceArgs {
    /// File with the private key of an encrypted backup, as age-keygen writes it; may be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
    /// Take the newest backup of a directory or S3 prefix up to this time, such as 2026-12-29T17:00:00Z [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<Timestamp>,
    /// The cluster that is meant, if the directory or prefix has backups of several; `magpie backups list` shows their ids
    #[arg(long, value_name = "ID", value_parser = parse_cluster)]
    cluster: Option<ClusterId>,
}

/// The command that reads the backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// If several clusters may be meant, the operator must choose.
    Restore,
    /// It changes nothing, so it takes the last name then, with a warning.
    Inspect,
}

/// A directory or a prefix, with the keys for its backups.
struct Backups {
    location: Location,
    identities: Identities,
    /// Read when it is first needed. A single full backup can be inspected without permission to list.
    catalog: OnceLock<io::Result<Catalog>>,
    /// The backup that is read.
    chosen: Option<Name>,
    /// The cluster whose later erasures apply, unless it is that of `chosen`.
    meant: Option<ClusterId>,
}

/// Shows the progress of reading a file.
struct Shown {
    input: Box<dyn Read + Send>,
    name: String,
    bytes: u64,
    size: u64,
    bar: ProgressBar,
}

impl ChoiceArgs {
    /// Whether any of these arguments is given.
    pub(crate) const fn is_given(&self) -> bool {
        self.at.is_some() || self.cluster.is_some() || !self.identity.is_empty()
    }

    /// Finds a file, a stream, or the newest backup of a directory or a prefix.
    pub(crate) fn find(&self, path: &Path, purpose: Purpose) -> anyhow::Result<BackupSource> {
        let identities = read_identities(&self.identity)?;
        let cannot_read = || format!("{} cannot be read", path.display());
        let open = |place, identities| {
            anyhow::Ok(Backups {
                location: Location::open(place).with_context(cannot_read)?,
                identities,
                catalog: OnceLock::new(),
                chosen: None,
                meant: self.cluster,
            })
        };
        let is_stdin = path == Path::new("-");
        if !is_stdin && holds_backups(path).with_context(cannot_read)? {
            let mut backups = open(path, identities)?;
            let name = self.choose(backups.catalog().with_context(cannot_read)?, path, purpose)?;
            backups.chosen = Some(name);
            return Ok(BackupSource::Stored(Box::new(backups), name.to_string()));
        }
        if self.at.is_some() {
            bail!(
                "--at chooses among the backups of a directory or an S3 prefix, but {} is a single file",
                path.display()
            );
        }
        let file_name = path.file_name().and_then(|it| it.to_str());
        let name = file_name.filter(|_| Location::is_url(path) || (!is_stdin && path.is_file()));
        let chosen = name.and_then(Name::parse);
        if self.cluster.is_some() && chosen.is_none() {
            bail!(
                "--cluster chooses among the backups of a directory or an S3 prefix, but {} is a single file",
                path.display()
            );
        }
        if let Some(name) = name {
            let place = path.parent().unwrap_or(path);
            let backups = Backups {
                chosen,
                ..open(place, identities)?
            };
            if chosen.is_some() && (purpose == Purpose::Restore || self.cluster.is_some()) {
                self.check_named(&backups, place)?;
            }
            return Ok(BackupSource::Stored(Box::new(backups), name.to_owned()));
        }
        let (input, path): (Box<dyn Read + Send>, _) = match is_stdin {
            true => (Box::new(io::stdin()), Path::new("standard input")),
            false => (
                Box::new(BufReader::new(File::open(path).with_context(cannot_read)?)),
                path,
            ),
        };
        let input = identities
            .decrypt(input)
            .with_context(|| format!("{} cannot be read", path.display()))?;
        Ok(BackupSource::Stream(input, path.to_owned()))
    }

    fn choose(&self, catalog: &Catalog, place: &Path, purpose: Purpose) -> anyhow::Result<Name> {
        let is_in_time = |name: &Name| self.at.is_none_or(|at| name.time <= at);
        let chosen = match catalog.choose(self.cluster, self.at) {
            Ok(entry) => Some(entry),
            Err(NoChoice::None) => None,
            Err(NoChoice::Disordered(names)) => {
                let question = format!("{}. Name the file that you mean", disorder(names));
                ensure!(purpose == Purpose::Inspect, question);
                eprintln!("magpie: warning: {question}");
                catalog.entries().find(|it| it.name == names[1])
            }
            Err(NoChoice::Ambiguous(clusters)) => {
                let question = format!(
                    "{} has backups of several clusters. Name the one that you mean with --cluster ID:{}",
                    place.display(),
                    list(catalog, &clusters)
                );
                ensure!(purpose == Purpose::Inspect, question);
                eprintln!("magpie: warning: {question}");
                let newest = (clusters.iter().flat_map(|it| catalog.of(*it)))
                    .filter(|it| is_in_time(&it.name));
                newest.max_by_key(|it| it.name)
            }
        };
        // It may be the newest backup, so its failure is reported, and no older one is taken in silence.
        let mut unknown = catalog.unidentified().iter().map(|it| it.name);
        if let Some(unknown) = unknown.rfind(is_in_time).filter(|_| self.cluster.is_none())
            && chosen.is_none_or(|it| it.name < unknown)
        {
            return Ok(unknown);
        }
        let chosen = chosen.ok_or_else(|| self.nothing_fits(catalog, place))?;
        warn_of_unidentified(catalog, place, "this ignores");
        if purpose == Purpose::Restore {
            warn_of_omitted_erasures(catalog, chosen.cluster, chosen.cluster);
        }
        Ok(chosen.name)
    }

    /// Checks `--cluster` against a backup that the operator has named.
    fn check_named(&self, backups: &Backups, place: &Path) -> anyhow::Result<()> {
        // The restore reports that the place cannot be listed, or the backup cannot be read.
        let Ok((catalog, Some(entry))) = backups.catalog().map(|it| (it, backups.entry(it))) else {
            return Ok(());
        };
        let meant = self.cluster.unwrap_or(entry.cluster);
        if catalog.of(meant).is_empty() {
            return Err(self.nothing_fits(catalog, place));
        }
        ensure!(
            meant.is_related_to(entry.cluster),
            "{} is of cluster {}, which is unrelated to that of --cluster",
            entry.name,
            entry.cluster
        );
        warn_of_unidentified(catalog, place, "this ignores");
        warn_of_omitted_erasures(catalog, entry.cluster, meant);
        Ok(())
    }

    fn nothing_fits(&self, catalog: &Catalog, place: &Path) -> anyhow::Error {
        let place = place.display();
        let entries = catalog
            .entries()
            .filter(|it| self.cluster.is_none_or(|id| it.cluster == id));
        let unknown = catalog.unidentified();
        match (
            entries.map(|it| it.name.time).min(),
            self.cluster,
            unknown.first(),
        ) {
            (Some(oldest), ..)
            | (
                None,
                None,
                Some(&Unidentified {
                    name: Name { time: oldest, .. },
                    ..
                }),
            ) => {
                anyhow!("{place} has no backup from before --at; the oldest is of {oldest}")
            }
            (None, Some(cluster), _)
                if catalog.entries().next().is_some() || !unknown.is_empty() =>
            {
                let unknown = unknown
                    .last()
                    .map(|it| format!("\n  unknown, such as {}: {}", it.name, it.why));
                anyhow!(
                    "{place} has no backup of cluster {cluster}. Its backups are of these clusters:{}{}",
                    list(catalog, &catalog.clusters()),
                    unknown.unwrap_or_default()
                )
            }
            _ => anyhow!(
                "{place} has no backups; their names look like magpie-20261229T170000Z.backup"
            ),
        }
    }
}

/// Reads the files of `--identity`.
pub(crate) fn read_identities(paths: &[PathBuf]) -> anyhow::Result<Identities> {
    let mut identities = Identities::default();
    for path in paths {
        if path.to_string_lossy().starts_with("AGE-SECRET-KEY-") {
            bail!("--identity takes the name of a file that has the key, not the key itself");
        }
        let text = magpie_config::read_text(path).map_err(|error| error.to_string());
        text.and_then(|it| identities.add(&it))
            .map_err(|why| anyhow!("--identity {}: {why}", path.display()))?;
    }
    Ok(identities)
}

/// Whether a path or URL names a directory or a prefix, as opposed to one file.
pub(crate) fn holds_backups(path: &Path) -> io::Result<bool> {
    if !Location::is_url(path) {
        return Ok(path.metadata()?.is_dir());
    }
    // The bucket's own name may look like anything.
    let name = path
        .file_name()
        .and_then(|it| it.to_str())
        .filter(|_| path.components().count() > 2);
    let (Some(name), Some(parent)) = (name, path.parent()) else {
        return Ok(true);
    };
    if Name::parse(name).is_some() {
        return Ok(false);
    }
    // An object and a prefix can have the same name.
    let listed = Listing::of(&Location::open(path)?).map(|it| !it.backups().is_empty());
    match listed {
        Ok(true) => Ok(true),
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
        _ => match Location::open(parent)?.read(name) {
            Ok((_, 1..)) => Ok(false),
            _ => listed.map(|_| true),
        },
    }
}

/// This machine's clock, in whole seconds.
pub(crate) fn now() -> Timestamp {
    Timestamp::from_second((wall_ms() / 1000).cast_signed()).unwrap_or(Timestamp::MAX)
}

/// A cluster with its backups, for a message.
pub(crate) fn describe(catalog: &Catalog, cluster: ClusterId) -> String {
    let of_cluster = match catalog.of(cluster) {
        [] => "no backup".to_owned(),
        [only] => format!("{}, {}", only.name, ByteSize(only.bytes)),
        all @ [first, .., last] => {
            let bytes = ByteSize(all.iter().map(|it| it.bytes).sum());
            format!(
                "{} backups from {} to {}, {bytes}",
                all.len(),
                first.name,
                last.name
            )
        }
    };
    format!("cluster {cluster} ({of_cluster})")
}

fn list(catalog: &Catalog, clusters: &[ClusterId]) -> String {
    let line = |cluster: &ClusterId| {
        let first = clusters.iter().find(|it| it.is_related_to(*cluster));
        let relation = match first.filter(|it| *it != cluster) {
            Some(first) if catalog.line(*first).contains(cluster) => {
                format!(": it has succeeded {first} after a restore")
            }
            Some(first) => {
                format!(": it is related to {first} by a restore, and may have run beside it")
            }
            None if *cluster != clusters[0] => ": it is unrelated to those above".to_owned(),
            None => String::new(),
        };
        format!("\n  {}{relation}", describe(catalog, *cluster))
    };
    clusters.iter().map(line).collect()
}

/// A path as one word of a shell command.
pub(crate) fn quoted(path: &Path) -> String {
    let text = Path::new(".").join(path);
    let text = if path.as_os_str().is_empty() {
        &text
    } else {
        path
    }
    .to_string_lossy();
    match text
        .chars()
        .all(|it| it.is_alphanumeric() || "/._-:".contains(it))
    {
        true => text.into_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Names the backups whose cluster is unknown. `effect` is the subject and verb of each sentence.
pub(crate) fn warn_of_unidentified(catalog: &Catalog, place: &Path, effect: &str) {
    let place = quoted(place);
    let (unreadable, unknown): (Vec<_>, Vec<_>) = catalog
        .unidentified()
        .iter()
        .partition(|it| it.is_unreadable);
    if let Some(Unidentified { name, why, .. }) = unreadable.last() {
        eprintln!(
            "magpie: warning: {effect} the backups that it cannot read, {} in all, such as {name}: {why}",
            unreadable.len()
        );
    }
    for Unidentified { name, why, .. } in unknown.iter().take(WARNINGS_MAX) {
        eprintln!(
            "magpie: warning: {effect} {name}, whose cluster is unknown: {why}. If it is not needed, run `magpie backups remove {place} {name}`"
        );
    }
    if let more @ 1.. = unknown.len().saturating_sub(WARNINGS_MAX) {
        eprintln!(
            "magpie: warning: the same holds for {more} more, which `magpie backups list {place}` shows"
        );
    }
}

/// Describes the result of [`Catalog::disorder`].
fn disorder([ahead, later]: [Name; 2]) -> String {
    format!(
        "{later} began after {ahead}, but ends earlier in the log: the cluster's data was rolled back in between, or its clock was wrong"
    )
}

/// Warns if a cluster's times and log positions disagree. `effect` is a sentence.
pub(crate) fn warn_of_disorder(catalog: &Catalog, cluster: ClusterId, effect: &str) {
    if let Some(pair) = catalog.disorder(cluster) {
        eprintln!(
            "magpie: warning: {}. {effect}",
            disorder(pair.map(|it| it.name))
        );
    }
}

fn warn_of_omitted_erasures(catalog: &Catalog, own: ClusterId, meant: ClusterId) {
    warn_of_disorder(
        catalog,
        own,
        "A backup's erasures apply only if it is newer than the chosen one by both time and position",
    );
    for copy in catalog.copies(own, meant) {
        eprintln!(
            "magpie: warning: the erasures of {} are not applied, because it may have run beside this one. To apply them, name the backup's file and pass --cluster {copy}",
            describe(catalog, copy)
        );
    }
}

/// Whether a directory is that of a node, as opposed to one of backups.
pub(crate) fn is_data_directory(path: &Path) -> bool {
    let has_backups =
        || Location::open(path).and_then(|it| Ok(!Listing::of(&it)?.backups().is_empty()));
    path.is_dir() && (path.join("FORMAT").exists() || !has_backups().unwrap_or(false))
}

pub(crate) fn parse_cluster(text: &str) -> Result<ClusterId, &'static str> {
    ClusterId::parse(text.trim())
        .ok_or("a cluster id has 32 hexadecimal digits; `magpie backups list` shows it")
}

/// A time with an offset, the time in a backup's name, or the end of a day in UTC.
fn parse_time(text: &str) -> Result<Timestamp, &'static str> {
    let text = text.trim();
    let end_of_day = || {
        format!(
            "{}T23:59:59Z",
            text.parse::<Date>().ok().filter(|_| text.len() == 10)?
        )
        .parse()
        .ok()
    };
    text.parse()
        .ok()
        .or_else(end_of_day)
        .ok_or("write it with its time zone, like 2026-12-29T17:00:00Z or 2026-12-29T18:00+01:00")
}

impl Backups {
    fn catalog(&self) -> io::Result<&Catalog> {
        let read = || {
            Ok(Catalog::read(
                &Listing::of(&self.location)?,
                &self.identities,
                now(),
            ))
        };
        let catalog = self.catalog.get_or_init(read).as_ref();
        catalog.map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    fn entry<'a>(&self, catalog: &'a Catalog) -> Option<&'a Entry> {
        catalog.entries().find(|it| Some(it.name) == self.chosen)
    }
}

impl Repository for Backups {
    fn list(&self) -> io::Result<Vec<Name>> {
        let catalog = self.catalog()?;
        // If the chosen backup is unidentified, it may be of any cluster.
        let mut names: Vec<_> = match self.entry(catalog) {
            Some(entry) => catalog.of(entry.cluster).iter().map(|it| it.name).collect(),
            None => BTreeSet::from_iter(catalog.entries().map(|it| it.name))
                .into_iter()
                .collect(),
        };
        for unknown in catalog.unidentified() {
            let at = names.iter().rposition(|it| *it < unknown.name);
            names.insert(at.map_or(0, |it| it + 1), unknown.name);
        }
        Ok(names)
    }

    fn lacks_parts(&self, name: &str) -> bool {
        let name = Name::parse(name);
        let mut entries = self.catalog().into_iter().flat_map(Catalog::entries);
        entries.any(|it| Some(it.name) == name && !it.is_complete)
    }

    fn later(&self) -> io::Result<Vec<Vec<Name>>> {
        if self.chosen.is_none() {
            return Ok(Vec::new());
        }
        let catalog = self.catalog()?;
        let later = |entry: &Entry| catalog.later(entry, self.meant.unwrap_or(entry.cluster));
        let unknown =
            || io::Error::other("the cluster of the chosen backup could not be read at first");
        self.entry(catalog).map(later).ok_or_else(unknown)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        let (input, size) = self.location.read(name)?;
        let shown = Shown {
            input,
            name: name.to_owned(),
            bytes: 0,
            size,
            bar: ProgressBar::new(),
        };
        self.identities.decrypt(Box::new(shown))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.location.path(name)
    }
}

impl Read for Shown {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.bytes += count as u64;
        // The header is read before the plan is printed.
        if self.bytes > 1 << 20 {
            self.bar.draw(&self.name, self.bytes, self.size, self.bytes);
        }
        Ok(count)
    }
}
