//! The directories of a rewrite, and how one takes the place of another across crashes.
//!
//! | step | `db` | `db.new` | `db.old` | after a crash |
//! |---|---|---|---|---|
//! | copy | original | incomplete copy | | `db.new` is removed |
//! | first rename | | copy | original | `db.old` becomes `db` again |
//! | second rename | copy | | original | `db.old` is removed |
//!
//! Nothing is changed between the first rename and the moment when the second one is durable, so either directory has all data. An atomic
//! exchange would save the middle step, but NFS and others do not have it.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::disk::{Disk as _, RealDisk};
use crate::error::Error;

#[derive(Debug)]
pub(super) struct Directories {
    pub(super) current: PathBuf,
    pub(super) new: PathBuf,
    old: PathBuf,
}

impl Directories {
    pub(super) fn of(dir: &Path) -> Result<Self, Error> {
        fs::create_dir_all(dir).map_err(Error::io("create", dir))?;
        // If `dir` is a link to another disk, the copy belongs there, too.
        let current = dir.canonicalize().map_err(Error::io("resolve", dir))?;
        Ok(Self {
            new: current.with_added_extension("new"),
            old: current.with_added_extension("old"),
            current,
        })
    }

    /// The directory that [`recover`](Self::recover) would make the current one.
    pub(super) fn complete(dir: &Path) -> PathBuf {
        let current =
            fs::read_link(dir).map_or_else(|_| dir.to_owned(), |to| dir.with_file_name(to));
        let old = current.with_added_extension("old");
        match old.exists() && current.with_added_extension("new").exists() {
            true => old,
            false => current,
        }
    }

    /// Undoes a swap that ended between its renames. Fails if a release that knows no rewrites has put a new store there since.
    pub(super) fn recover(&self) -> Result<(), Error> {
        if exists(&self.old)? && exists(&self.new)? {
            self.rename(&self.old, &self.current)?;
        }
        Ok(())
    }

    /// Removes the other two directories. Call it only while the current one is open.
    pub(super) fn clean_up(&self) -> Result<(), Error> {
        self.remove(&self.old)?;
        self.remove(&self.new)
    }

    /// Fails if the current directory is a mount point, which cannot be renamed.
    pub(super) fn check_movable(&self) -> Result<(), Error> {
        if device(&self.current)? == device(self.parent())? {
            return Ok(());
        }
        let why = "it is a mount point; mount the disk elsewhere, and link to a directory on it";
        Err(Error::io("rewrite", &self.current)(io::Error::other(why)))
    }

    /// Puts the copy in the place of the original.
    pub(super) fn swap(&self) -> Result<(), Error> {
        self.rename(&self.current, &self.old)?;
        self.rename(&self.new, &self.current)
    }

    /// Undoes a swap, or a part of one.
    pub(super) fn swap_back(&self) -> Result<(), Error> {
        if !exists(&self.new)? {
            self.rename(&self.current, &self.new)?;
        }
        self.recover()
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), Error> {
        fs::rename(from, to).map_err(Error::io("rename", from))?;
        self.sync()
    }

    fn remove(&self, dir: &Path) -> Result<(), Error> {
        match fs::remove_dir_all(dir) {
            Ok(()) => self.sync(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(Error::io("remove", dir)(error)),
        }
    }

    fn sync(&self) -> Result<(), Error> {
        let synced = RealDisk.sync_dir(self.parent());
        synced.map_err(Error::io("sync", self.parent()))
    }

    fn parent(&self) -> &Path {
        self.current.parent().unwrap_or(&self.current)
    }
}

/// The file system that has this directory.
pub(super) fn device(dir: &Path) -> Result<u64, Error> {
    let found = fs::metadata(dir).map_err(Error::io("inspect", dir))?;
    Ok(found.dev())
}

fn exists(dir: &Path) -> Result<bool, Error> {
    dir.try_exists().map_err(Error::io("inspect", dir))
}
