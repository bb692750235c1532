//! A local file that gets its name only when it is complete and on disk. Only its owner can read it.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use magpie_failpoint::wall_clock;
use magpie_platform::BulkFile;
use magpie_platform::disk::sync_on_any_volume;
use tempfile::TempPath;

use crate::Upload;

const PARTIAL_PREFIX: &str = ".magpie-backup-";
const PARTIAL_SUFFIX: &str = ".partial";
/// A partial file that is not locked and has not changed for this long was left by a killed command.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// An open file. Dropping it removes what was written.
pub struct NewFile {
    file: BulkFile,
    partial: TempPath,
    path: PathBuf,
    may_replace: bool,
}

impl NewFile {
    /// Begins the file that is to replace `path`.
    ///
    /// # Errors
    /// Its directory cannot be written.
    pub fn create(path: &Path) -> io::Result<Self> {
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
        // Some network file systems have no locks.
        let _ = file.try_lock();
        Ok(Self {
            file: BulkFile::new(file),
            partial,
            path,
            may_replace: true,
        })
    }

    /// Makes the commit fail if the name exists by then.
    pub(crate) fn replacing_nothing(self) -> Self {
        Self {
            may_replace: false,
            ..self
        }
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for NewFile {
    fn commit(self: Box<Self>) -> io::Result<()> {
        sync_on_any_volume(self.file.file())?;
        match self.may_replace {
            true => self.partial.persist(&self.path)?,
            false => match self.partial.persist_noclobber(&self.path) {
                // The file system has neither exclusive renames nor hard links, as many FUSE mounts.
                Err(failed) if !self.path.try_exists()? => failed.path.persist(&self.path)?,
                Err(_) => return Err(io::ErrorKind::AlreadyExists.into()),
                Ok(()) => {}
            },
        }
        sync_on_any_volume(&File::open(directory_of(&self.path))?)
    }
}

/// Standard output, a pipe or a device.
impl Upload for File {
    fn commit(self: Box<Self>) -> io::Result<()> {
        // Standard output may be a file, too.
        match self.metadata()?.is_file() {
            true => sync_on_any_volume(&self),
            false => Ok(()),
        }
    }
}

fn remove_abandoned(directory: &Path) -> io::Result<()> {
    let is_partial =
        |name: &str| name.starts_with(PARTIAL_PREFIX) && name.ends_with(PARTIAL_SUFFIX);
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let modified = || entry.metadata().and_then(|metadata| metadata.modified());
        if entry.file_name().to_str().is_some_and(is_partial)
            && modified().is_ok_and(|it| it + ABANDONED_AFTER < wall_clock())
            && File::open(entry.path())
                .is_ok_and(|it| !matches!(it.try_lock_shared(), Err(TryLockError::WouldBlock)))
        {
            // It may belong to another user.
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    parent.unwrap_or_else(|| Path::new("."))
}
