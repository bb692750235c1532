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

    /// Leaves only the current directory, with all data, whatever step a rewrite has ended in.
    pub(super) fn recover(&self) -> Result<(), Error> {
        if exists(&self.old)? && exists(&self.new)? {
            self.remove(&self.current)?;
            self.rename(&self.old, &self.current)?;
        }
        self.remove(&self.old)?;
        self.remove(&self.new)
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
        if exists(&self.old)? {
            self.rename(&self.old, &self.current)?;
        }
        Ok(())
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
        let parent = self.current.parent().unwrap_or(&self.current);
        RealDisk.sync_dir(parent).map_err(Error::io("sync", parent))
    }
}

fn exists(dir: &Path) -> Result<bool, Error> {
    dir.try_exists().map_err(Error::io("look at", dir))
}
