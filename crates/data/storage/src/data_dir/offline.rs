//! Data directories on which no node runs: the sources of a restore, and its result.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::{DataDir, FORMAT_FILE, LOCK_FILE, LOST_AND_FOUND, RESTORING_DIR, lock, read_holder};
use crate::error::Error;
use crate::key_value::SledStore;
use crate::log::ReadOnlyLog;
use crate::payloads::PayloadDir;

/// The data directory of a stopped node, which is only read. No node can start on it until this is dropped.
#[derive(Debug)]
pub struct StoppedDataDir(DataDir);

impl StoppedDataDir {
    /// Opens an existing data directory. `newest` is the newest data format that the caller reads.
    ///
    /// # Errors
    /// [`Error::InUse`], [`Error::NewerFormat`], [`Error::UnfinishedRestore`], [`Error::Damaged`], and [`Error::Io`], also if it is no
    /// data directory.
    pub fn open(path: &Path, newest: u32) -> Result<Self, Error> {
        let format = path.join(FORMAT_FILE);
        if !format.exists() && path.join(RESTORING_DIR).exists() {
            let path = path.to_owned();
            return Err(Error::UnfinishedRestore { path });
        }
        let format = File::open(format).map_err(Error::io(
            "open it as a data directory with a file FORMAT",
            path,
        ))?;
        // A copy may lack the lock file. No node runs on it then, because a node creates one.
        let mut lock = File::open(path.join(LOCK_FILE)).unwrap_or(format);
        if flock(&lock, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK) {
            let (path, pid) = (path.to_owned(), read_holder(&mut lock));
            return Err(Error::InUse { path, pid });
        }
        let dir = DataDir::new(path, lock);
        dir.refuse_newer(dir.format()?, newest)?;
        Ok(Self(dir))
    }

    /// See [`DataDir::format`].
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn format(&self) -> Result<u32, Error> {
        self.0.format()
    }

    /// See [`DataDir::read_file`].
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        self.0.read_file(name)
    }

    /// As [`DataDir::saved_time`].
    pub fn saved_time(&self) -> Option<(u64, bool)> {
        self.0.saved_time()
    }

    /// Reads and verifies the log.
    ///
    /// # Errors
    /// As [`ReadOnlyLog::open`].
    pub fn log(&self) -> Result<ReadOnlyLog, Error> {
        self.0.check_log()?;
        ReadOnlyLog::open(&self.0.log_dir())
    }

    /// Checks the end of this directory's log, as [`open_complete`](crate::Log::open_complete) does.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn check_log_end(&self, log: &ReadOnlyLog) -> Result<(), Error> {
        log.check_end(&self.0.log_dir(), self.0.log_end()?)
    }

    /// The payload files.
    pub fn payloads(&self) -> PayloadDir {
        PayloadDir::read_only(self.0.payload_dir())
    }

    /// Copies the key-value store into the new directory `to`, and opens the copy. sled cannot open a store without writing to it.
    ///
    /// # Errors
    /// As [`SledStore::open`].
    pub fn copy_of_store(&self, to: &Path, cache_bytes: u64) -> Result<SledStore, Error> {
        let from = SledStore::complete_dir(&self.0.db_dir());
        if !from.exists() {
            return Err(Error::missing(from));
        }
        copy_tree(&from, to).map_err(Error::io("make a temporary copy", &from))?;
        // The copy's error would name the copy.
        SledStore::open(to, cache_bytes).map_err(|error| match error.is_damage() {
            true => Error::damaged_store(&from),
            false => error,
        })
    }
}

/// Copies files without their permissions, which may forbid writing.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy_tree(&from, &to)?;
        } else {
            io::copy(&mut File::open(from)?, &mut File::create(to)?)?;
        }
    }
    Ok(())
}

/// A data directory that a restore is filling. [`DataDir::open`] refuses it until it is [finished](Self::finish), also after a crash.
#[derive(Debug)]
pub struct UnfinishedDataDir {
    dir: DataDir,
}

impl UnfinishedDataDir {
    /// Takes a directory that is missing or empty. The remains of an unfinished restore are removed.
    ///
    /// # Errors
    /// [`Error::NotEmpty`], [`Error::InUse`], [`Error::Io`].
    pub fn create(path: &Path) -> Result<Self, Error> {
        if !path.exists() {
            // It will hold payloads and password hashes, as the backup does.
            fs::create_dir_all(path)
                .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o700)))
                .map_err(Error::io("create", path))?;
        }
        // The first check keeps the lock file out of a directory that is refused. The second one is safe from races.
        check_empty(path)?;
        let dir = DataDir::new(path, lock(path)?);
        check_empty(path)?;
        let this = Self { dir };
        let scratch = this.scratch();
        fs::create_dir_all(&scratch).map_err(Error::io("create", &scratch))?;
        this.dir.sync()?;
        this.clear()?;
        Ok(this)
    }

    /// The directory to fill. Its format must not be set.
    pub const fn dir(&self) -> &DataDir {
        &self.dir
    }

    /// A directory for temporary files, which is removed in the end.
    pub fn scratch(&self) -> PathBuf {
        self.dir.path.join(RESTORING_DIR)
    }

    /// Makes it a data directory of this format. Everything in it must be durable and closed.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn finish(&self, format: u32) -> Result<(), Error> {
        let scratch = self.scratch();
        remove_all_but(&scratch, &[])?;
        self.dir.sync()?;
        self.dir.set_format(format)?;
        fs::remove_dir(&scratch).map_err(Error::io("remove", &scratch))
    }

    /// Removes what was written. The directory stays unfinished, so that no node starts on it as if it were empty.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn clear(&self) -> Result<(), Error> {
        remove_all_but(&self.scratch(), &[])?;
        remove_all_but(&self.dir.path, &[RESTORING_DIR, LOCK_FILE, LOST_AND_FOUND])
    }
}

/// Refuses a directory that holds anything but the remains of an unfinished restore.
fn check_empty(path: &Path) -> Result<(), Error> {
    const WRITTEN: [&str; 10] = [
        RESTORING_DIR,
        "log",
        "history",
        "payloads",
        "memberships",
        "db",
        "db.new",
        "db.old",
        "node.json",
        "node.json.new",
    ];
    let is_unfinished = path.join(RESTORING_DIR).is_dir();
    let is_ours = |name: &str| {
        [LOCK_FILE, LOST_AND_FOUND, "FORMAT.new"].contains(&name)
            || is_unfinished && WRITTEN.contains(&name)
    };
    for entry in fs::read_dir(path).map_err(Error::io("list", path))? {
        let name = entry.map_err(Error::io("list", path))?.file_name();
        if !name.to_str().is_some_and(is_ours) {
            let path = path.to_owned();
            return Err(Error::NotEmpty { path });
        }
    }
    Ok(())
}

fn remove_all_but(dir: &Path, kept: &[&str]) -> Result<(), Error> {
    for entry in fs::read_dir(dir).map_err(Error::io("list", dir))? {
        let entry = entry.map_err(Error::io("list", dir))?;
        if kept.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let path = entry.path();
        let removed = match path.is_dir() {
            true => fs::remove_dir_all(&path),
            false => fs::remove_file(&path),
        };
        removed.map_err(Error::io("remove", &path))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_directory_opens_only_when_its_restore_is_finished() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path();
        let first = UnfinishedDataDir::create(path).unwrap();
        first.dir().write_file("node.json", b"first").unwrap();
        let second = UnfinishedDataDir::create(path);
        assert!(matches!(second, Err(Error::InUse { .. })));
        drop(first);
        let is_refused = || matches!(DataDir::open(path, 4), Err(Error::UnfinishedRestore { .. }));
        assert!(is_refused());

        UnfinishedDataDir::create(path).unwrap().clear().unwrap();
        assert!(is_refused(), "a refused retry does not make it empty");

        UnfinishedDataDir::create(path).unwrap().finish(4).unwrap();
        assert!(!path.join("node.json").exists());
        assert_eq!(DataDir::open(path, 4).unwrap().format().unwrap(), 4);
        let again = UnfinishedDataDir::create(path);
        assert!(matches!(again, Err(Error::NotEmpty { .. })));
    }

    #[test]
    fn a_restore_removes_no_file_that_it_did_not_write() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join(RESTORING_DIR)).unwrap();
        fs::write(home.path().join("magpie.backup"), "precious").unwrap();
        let created = UnfinishedDataDir::create(home.path());
        assert!(matches!(created, Err(Error::NotEmpty { .. })));
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_node_and_a_reader_exclude_each_other() {
        let home = tempfile::tempdir().unwrap();
        let node = DataDir::open(home.path(), 4).unwrap();
        let reader = StoppedDataDir::open(home.path(), 4);
        assert!(matches!(reader, Err(Error::InUse { pid: Some(_), .. })));
        drop(node);
        let _reader = StoppedDataDir::open(home.path(), 4).unwrap();
        let node = DataDir::open(home.path(), 4);
        assert!(matches!(node, Err(Error::InUse { .. })));
    }
}
