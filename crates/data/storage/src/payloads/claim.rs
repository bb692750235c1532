//! Exclusive ownership of the payload files with one name.
//!
//! Blocking work cannot be cancelled, so it may outlive the replica or the snapshot transfer that started it. A claim keeps such work
//! away from the files of their successor.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::PayloadDir;
use crate::error::Error;

const LOOK_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct Ownership {
    /// The number of the newest claim.
    claims: AtomicU64,
    busy: Mutex<()>,
}

/// The right to change the files with one name. It ends with the next [claim](PayloadDir::claim) to that name.
#[derive(Debug, Clone)]
pub struct Claim {
    pub(super) dir: PayloadDir,
    name: Arc<str>,
    ownership: Arc<Ownership>,
    number: u64,
}

impl Claim {
    pub(super) fn take(dir: PayloadDir, name: &str, ownership: Arc<Ownership>) -> Self {
        let number = ownership.claims.fetch_add(1, Ordering::AcqRel) + 1;
        drop(ownership.busy.lock());
        Self {
            dir,
            name: name.into(),
            ownership,
            number,
        }
    }

    /// The directory of the files.
    pub const fn dir(&self) -> &PayloadDir {
        &self.dir
    }

    /// Delays the next claim while the guard lives. Hold it during each change of the files, and of what refers to them.
    ///
    /// # Errors
    /// [`Error::Closed`] if the claim has ended.
    pub fn lock(&self) -> Result<MutexGuard<'_, ()>, Error> {
        let busy = self.ownership.busy.lock();
        self.check().map(|()| busy)
    }

    /// Durably removes all the files.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn remove_all(&self) -> Result<(), Error> {
        self.remove(&self.numbers()?)
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        match self.ownership.claims.load(Ordering::Acquire) == self.number {
            true => Ok(()),
            false => Err(Error::Closed),
        }
    }

    /// The path of a file.
    pub fn path(&self, number: u32) -> PathBuf {
        self.dir.path_of(&self.name, number)
    }

    /// The numbers of the files on disk, ascending.
    pub(super) fn numbers(&self) -> Result<Vec<u32>, Error> {
        let number = |file: &String| {
            file.strip_prefix(&*self.name)?
                .strip_prefix('-')?
                .parse()
                .ok()
        };
        let names = self.dir.names()?.unwrap_or_default();
        let mut numbers: Vec<u32> = names.iter().filter_map(number).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    pub(super) fn remove(&self, numbers: &[u32]) -> Result<(), Error> {
        let mut has_removed = false;
        for path in numbers.iter().map(|number| self.path(*number)) {
            has_removed |= self.insist(|| match self.dir.0.disk.remove(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
                removed => removed.map(|()| true).map_err(Error::io("remove", &path)),
            })?;
        }
        match has_removed {
            true => self.insist(|| self.dir.sync(&self.dir.0.path)),
            false => Ok(()),
        }
    }

    /// Waits while the data directory is missing. A moved one is complete, and must stay so.
    pub(super) fn await_data_dir(&self) -> Result<(), Error> {
        let inspect = || self.dir.0.disk.free_bytes(self.dir.parent());
        while inspect().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            std::thread::sleep(LOOK_EVERY);
            self.check()?;
        }
        Ok(())
    }

    /// Repeats an operation while the node is short of disk space or file descriptors, until the claim ends. An error would stop the
    /// replica, whose checkpoints are what frees the log.
    pub(super) fn insist<T>(&self, act: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        let mut has_waited = false;
        loop {
            match act() {
                Err(error) if error.is_shortage() => {
                    if self.dir.give_reserve() {
                        continue;
                    }
                    if !std::mem::replace(&mut has_waited, true) {
                        tracing::warn!(%error, "checkpoints are paused until their files can be written; free some space");
                    }
                    std::thread::sleep(LOOK_EVERY);
                    self.check()?;
                }
                result => return result,
            }
        }
    }
}
