//! Room for records on file systems that copy on write. Prepared segments are no reserve there: what is written into them takes new room.
//!
//! So the log holds one more file, only to remove it when the disk is so full that even votes and purges find no room.

use std::path::{Path, PathBuf};

use super::keeper::remove;
use crate::ballast;
use crate::disk::Disk;
use crate::error::Error;

/// Recovery removes files with this ending, also in releases that know no reserve.
const NAME: &str = "reserve.new";

#[derive(Debug)]
pub(super) struct Reserve {
    path: PathBuf,
    bytes: u32,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Prepared segments do.
    NotNeeded,
    Wanted,
    Held,
    /// The disk was full, and has no room yet to take it back.
    Given,
}

impl Reserve {
    /// For a log that was just recovered: a reserve of an earlier process is gone.
    pub(super) fn new(disk: &dyn Disk, dir: &Path, bytes: u32) -> Result<Self, Error> {
        let is_needed = disk
            .copies_on_write(dir)
            .map_err(Error::io("find the file system of", dir))?;
        Ok(Self {
            path: dir.join(NAME),
            bytes,
            state: match is_needed {
                true => State::Wanted,
                false => State::NotNeeded,
            },
        })
    }

    /// Whether it was given away, so that there is none.
    pub(super) fn is_given(&self) -> bool {
        self.state == State::Given
    }

    /// Gives it away if there is `need`, and takes it when `free_bytes` are enough for it and for `others_bytes` beside.
    pub(super) fn follow(
        &mut self,
        disk: &dyn Disk,
        need: bool,
        free_bytes: u64,
        others_bytes: u64,
    ) -> Result<(), Error> {
        match self.state {
            State::Held if need => match remove(disk, &self.path) {
                Ok(()) => {
                    self.state = State::Given;
                    Ok(())
                }
                // Some file systems need room to remove something: the next round tries again.
                Err(error) => unless_transient(error),
            },
            State::Wanted | State::Given
                if !need && free_bytes >= u64::from(self.bytes) + others_bytes =>
            {
                let filled = ballast::fill(disk, &self.path, self.bytes);
                if filled.is_ok() {
                    self.state = State::Held;
                } else {
                    // What there is of it is wanted elsewhere.
                    let _ = disk.remove(&self.path);
                }
                filled.or_else(unless_transient)
            }
            _ => Ok(()),
        }
    }
}

fn unless_transient(error: Error) -> Result<(), Error> {
    match error.is_shortage() || error.is_not_found() {
        true => Ok(()),
        false => Err(error),
    }
}
