//! Where a backup is written. A file gets its name only when it is complete and on disk, and only its owner can read it.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Write as _};
use std::num::NonZeroUsize;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use jiff::Timestamp;
use jiff::civil::DateTime;
use magpie_failpoint::wall_clock;
use tempfile::TempPath;

/// The name of a backup in a directory, in UTC. These names sort by time.
const DATED_NAME: &str = "magpie-%Y%m%dT%H%M%SZ.backup";
const PARTIAL_PREFIX: &str = ".magpie-backup-";
const PARTIAL_SUFFIX: &str = ".partial";
/// A partial file that has not changed for this long was left by a killed command.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// An open destination. Dropping it removes the partial file.
pub(super) struct Destination {
    file: File,
    path: PathBuf,
    /// The temporary name of `file`; `None` for standard output, a pipe or a device.
    partial: Option<TempPath>,
}

/// A complete backup.
pub(super) struct Stored {
    pub(super) path: PathBuf,
    /// Whether it went to standard output, a pipe or a device.
    pub(super) is_stream: bool,
}

impl Destination {
    /// Opens the destination that the command line names.
    pub(super) fn open(path: &Path, keep: Option<NonZeroUsize>) -> anyhow::Result<Self> {
        let is_stdout = path == Path::new("-");
        let is_directory = !is_stdout && path.is_dir();
        if !is_directory && (keep.is_some() || path.as_os_str().as_encoded_bytes().ends_with(b"/"))
        {
            bail!(
                "{} is not a directory; create it, or name a file and omit --keep",
                path.display()
            );
        }
        let path = match is_directory {
            true => path.join(
                Timestamp::try_from(wall_clock())?
                    .strftime(DATED_NAME)
                    .to_string(),
            ),
            false => path.to_owned(),
        };
        let opened = if is_stdout {
            let stdout = io::stdout().as_fd().try_clone_to_owned();
            stdout.map(|stdout| Self::stream(stdout.into(), "standard output".into()))
        } else if path.metadata().is_ok_and(|existing| !existing.is_file()) {
            let file = File::options().write(true).open(&path);
            file.map(|file| Self::stream(file, path.clone()))
        } else {
            Self::file(&path)
        };
        let opened = opened.with_context(|| cannot_write(&path))?;
        if opened.file.is_terminal() {
            bail!(
                "a backup is binary, and is not written to a terminal; name a file, or redirect the output"
            );
        }
        Ok(opened)
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        let written = self.file.write_all(bytes);
        written.with_context(|| cannot_write(&self.path))
    }

    /// Makes the backup durable, and gives it its name.
    pub(super) fn commit(self) -> anyhow::Result<Stored> {
        let (path, is_stream) = (self.path, self.partial.is_none());
        let commit = || -> io::Result<()> {
            // Standard output may be a file, too.
            if self.file.metadata()?.is_file() {
                self.file.sync_all()?;
            }
            if let Some(partial) = self.partial {
                partial.persist(&path)?;
                File::open(directory_of(&path))?.sync_all()?;
            }
            Ok(())
        };
        commit().with_context(|| cannot_write(&path))?;
        Ok(Stored { path, is_stream })
    }

    const fn stream(file: File, path: PathBuf) -> Self {
        Self {
            file,
            path,
            partial: None,
        }
    }

    fn file(path: &Path) -> io::Result<Self> {
        // Replace the target of a symbolic link, not the link.
        let path = match path.is_symlink() {
            true => path.canonicalize()?,
            false => path.to_owned(),
        };
        let directory = directory_of(&path);
        remove_abandoned(directory)?;
        // Temporary files have mode 0600.
        let mut partial = tempfile::Builder::new();
        let partial = partial.prefix(PARTIAL_PREFIX).suffix(PARTIAL_SUFFIX);
        let (file, partial) = partial.tempfile_in(directory)?.into_parts();
        Ok(Self {
            file,
            path,
            partial: Some(partial),
        })
    }
}

/// Removes the oldest dated backups beside `newest`, so that `keep` remain. Other files are not touched.
pub(super) fn prune(newest: &Path, keep: NonZeroUsize) -> anyhow::Result<()> {
    let is_dated = |name: &str| DateTime::strptime(DATED_NAME, name).is_ok();
    let mut older = files_in(directory_of(newest), is_dated)?;
    // The new backup stays even if the clock has gone back.
    older.retain(|path| path.file_name() != newest.file_name());
    older.sort_unstable();
    for path in older.iter().rev().skip(keep.get() - 1) {
        fs::remove_file(path).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

fn remove_abandoned(directory: &Path) -> io::Result<()> {
    let is_partial =
        |name: &str| name.starts_with(PARTIAL_PREFIX) && name.ends_with(PARTIAL_SUFFIX);
    for path in files_in(directory, is_partial)? {
        let modified = path.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|modified| modified + ABANDONED_AFTER < wall_clock()) {
            // It may belong to another user.
            let _ = fs::remove_file(path);
        }
    }
    Ok(())
}

fn files_in(directory: &Path, has_name: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&has_name) {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    parent.unwrap_or_else(|| Path::new("."))
}

fn cannot_write(path: &Path) -> String {
    format!("{} cannot be written", path.display())
}
