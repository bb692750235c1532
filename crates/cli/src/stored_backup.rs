//! Finds the backup that the arguments of `restore` or `inspect` name, and decrypts it.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use jiff::Timestamp;
use jiff::civil::Date;
use magpie_backup::{Name, Repository};
use magpie_repository::{Identities, Listing, Location};
use magpie_restore::BackupSource;

use crate::progress_bar::ProgressBar;

/// The choice among the backups of a directory, and their keys.
#[derive(Args, Debug)]
pub(crate) struct ChoiceArgs {
    /// File with the private key of an encrypted backup, as age-keygen writes it; may be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
    /// Take the newest backup of a directory or S3 prefix up to this time, such as 2026-12-29T17:00:00Z [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<Timestamp>,
}

/// A directory or a prefix, with the keys for its backups.
struct Backups {
    location: Location,
    identities: Identities,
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
        self.at.is_some() || !self.identity.is_empty()
    }

    /// Finds a file, a stream, or the newest backup of a directory or a prefix.
    pub(crate) fn find(&self, path: &Path) -> anyhow::Result<BackupSource> {
        let identities = self.identities()?;
        let cannot_read = || format!("{} cannot be read", path.display());
        let file_name = path.file_name().and_then(|it| it.to_str());
        let is_stdin = path == Path::new("-");
        let holds_backups = match Location::is_url(path) {
            // The bucket's own name may look like anything.
            true => path.components().count() < 3 || file_name.and_then(Name::parse).is_none(),
            false => !is_stdin && path.metadata().with_context(cannot_read)?.is_dir(),
        };
        if holds_backups {
            let location = Location::open(path).with_context(cannot_read)?;
            let name = self.choose(
                Listing::of(&location).with_context(cannot_read)?.backups(),
                path,
            )?;
            return Ok(BackupSource::Stored(
                Box::new(Backups {
                    location,
                    identities,
                }),
                name.to_string(),
            ));
        }
        if self.at.is_some() {
            bail!(
                "--at chooses among the backups of a directory or an S3 prefix, but {} is a single file",
                path.display()
            );
        }
        if let Some(name) =
            file_name.filter(|_| Location::is_url(path) || (!is_stdin && path.is_file()))
        {
            let location =
                Location::open(path.parent().unwrap_or(path)).with_context(cannot_read)?;
            return Ok(BackupSource::Stored(
                Box::new(Backups {
                    location,
                    identities,
                }),
                name.to_owned(),
            ));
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

    fn choose(&self, backups: &[Name], path: &Path) -> anyhow::Result<Name> {
        let path = path.display();
        let oldest = backups.first().with_context(|| {
            format!("{path} has no backups; their names look like magpie-20261229T170000Z.backup")
        })?;
        let chosen = backups
            .iter()
            .rfind(|it| self.at.is_none_or(|at| it.time <= at));
        chosen.copied().with_context(|| {
            format!(
                "{path} has no backup from before --at; the oldest is of {}",
                oldest.time
            )
        })
    }

    fn identities(&self) -> anyhow::Result<Identities> {
        let mut identities = Identities::default();
        for path in &self.identity {
            if path.to_string_lossy().starts_with("AGE-SECRET-KEY-") {
                bail!("--identity takes the name of a file that has the key, not the key itself");
            }
            let text = magpie_config::read_text(path).map_err(|error| error.to_string());
            text.and_then(|it| identities.add(&it))
                .map_err(|why| anyhow!("--identity {}: {why}", path.display()))?;
        }
        Ok(identities)
    }
}

/// Whether a directory is that of a node, as opposed to one of backups.
pub(crate) fn is_data_directory(path: &Path) -> bool {
    let has_backups =
        || Location::open(path).and_then(|it| Ok(!Listing::of(&it)?.backups().is_empty()));
    path.is_dir() && (path.join("FORMAT").exists() || !has_backups().unwrap_or(false))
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

impl Repository for Backups {
    fn list(&self) -> io::Result<Vec<Name>> {
        Ok(Listing::of(&self.location)?.backups().to_vec())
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
