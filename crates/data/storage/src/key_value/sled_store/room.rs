//! Room on the disk for the store's file, before the store needs it.
//!
//! sled does not recover from a write that found the disk full: everything fails until it is reopened. A change therefore starts only when more space than
//! it can need is reserved, as blocks after the end of the file, where the file grows. They survive restarts, and are invisible to readers of the file.
//!
//! And nothing is changed or flushed before all that made the file longer is durable. sled writes over old parts of its file as soon as newer
//! ones are on disk, but it waits for their content only (`sync_file_range`), not for the length of the file. A loss of power could take the
//! end of the file, and what it was to replace would be gone, too.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magpie_platform::disk::{can_reserve, reserve};

use crate::disk::{Disk as _, RealDisk, is_at};
use crate::error::{Error, is_out_of_space};

/// Set aside while there is room.
const HELD_BYTES: u64 = 64 << 20;
/// With less than this set aside, changes wait: it is more than one of them was ever seen to take.
const NEEDED_BYTES: u64 = 32 << 20;
/// Not taken from a disk that is nearly full: small files need some, too.
const LEFT_BYTES: u64 = 4 << 20;
/// More than is needed is set aside only if the log still has this much: with less, it would not take messages.
const AMPLE_BYTES: u64 = 256 << 20;
/// Unit of [`MetadataExt::blocks`].
const BLOCK_BYTES: u64 = 512;
const LOOK_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct Room {
    /// The store's file.
    file: File,
    path: PathBuf,
    /// The file system can set room aside. Else what is free has to do.
    can_hold: bool,
    /// The length of the file when it was made durable last.
    synced_bytes: AtomicU64,
    /// The first failure of a sync. What is on disk is unknown from then on, even if another one succeeds.
    failed: OnceLock<Error>,
}

impl Room {
    pub(super) fn new(file: File, path: PathBuf) -> Result<Self, Error> {
        // Where what is written again takes new room, nothing can be set aside for it.
        let copies_on_write = RealDisk
            .copies_on_write(&path)
            .map_err(Error::io("find the file system of", &path))?;
        Ok(Self {
            can_hold: !copies_on_write && can_reserve(&file),
            file,
            path,
            synced_bytes: AtomicU64::new(0),
            failed: OnceLock::new(),
        })
    }

    /// Waits until there is space for one change. Two changes at once would count on the same space.
    pub(super) fn wait(&self) -> Result<(), Error> {
        let mut has_waited = false;
        while !self.is_enough()? {
            if !has_waited {
                tracing::warn!(
                    file = %self.path.display(),
                    needed_bytes = NEEDED_BYTES,
                    "checkpoints are paused because the disk is full; free some space"
                );
            }
            has_waited = true;
            std::thread::sleep(LOOK_EVERY);
        }
        if has_waited {
            tracing::info!("checkpoints resumed: the disk has free space again");
        }
        self.sync_length()
    }

    fn is_enough(&self) -> Result<bool, Error> {
        let (bytes, held) = self.held()?;
        if self.can_hold && held >= HELD_BYTES / 4 * 3 {
            return Ok(true);
        }
        // The file may have been deleted, even with its directory.
        let existing = self.path.ancestors().find(|it| it.exists());
        let free = RealDisk
            .free_bytes(existing.unwrap_or(&self.path))
            .map_err(Error::io("check free space for", &self.path))?;
        if !self.can_hold {
            return Ok(free >= NEEDED_BYTES);
        }
        for (wanted, left) in [(HELD_BYTES, AMPLE_BYTES), (NEEDED_BYTES, LEFT_BYTES)] {
            // An attempt that fails would take the last room from others for a moment.
            if free < wanted.saturating_sub(held) + left {
                continue;
            }
            match reserve(&self.file, bytes, wanted) {
                Ok(()) => return Ok(true),
                Err(error) if is_out_of_space(&error) => {}
                Err(error) => {
                    return Err(Error::io("reserve disk space for", &self.path)(error));
                }
            }
        }
        Ok(self.held()?.1 >= NEEDED_BYTES)
    }

    /// The length of the file, and about how much is set aside behind it.
    fn held(&self) -> Result<(u64, u64), Error> {
        let found = self.file.metadata();
        let found = found.map_err(Error::io("inspect", &self.path))?;
        let held = (found.blocks() * BLOCK_BYTES).saturating_sub(found.len());
        Ok((found.len(), held))
    }

    /// Returns when what was written to the file, and its length, survive a loss of power.
    pub(super) fn sync(&self) -> Result<(), Error> {
        let (bytes, _) = self.held()?;
        if let Err(error) = self.file.sync_data() {
            self.fail(Error::io("sync", &self.path)(error));
        }
        if let Some(error) = self.failed.get() {
            return Err(error.clone());
        }
        self.synced_bytes.store(bytes, Ordering::Release);
        Ok(())
    }

    /// The same, if the length of the file has changed since the last time. Also if it is shorter: it may be on its way to grow again.
    pub(super) fn sync_length(&self) -> Result<(), Error> {
        let (bytes, _) = self.held()?;
        if bytes == self.synced_bytes.load(Ordering::Acquire) {
            return Ok(());
        }
        self.sync()
    }

    /// Makes every later sync fail.
    pub(super) fn fail(&self, error: Error) {
        let _ = self.failed.set(error);
    }

    pub(super) fn file_bytes(&self) -> Result<u64, Error> {
        Ok(self.held()?.0)
    }

    pub(super) fn is_in_place(&self) -> Result<bool, Error> {
        is_at(&self.file, &self.path).map_err(Error::io("inspect", &self.path))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn what_made_the_file_longer_is_durable_before_the_next_change() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_owned();
        let room = Room::new(file.reopen().unwrap(), path).unwrap();
        for bytes in [1 << 20, 3 << 20, 1 << 20, 2 << 20] {
            file.as_file().set_len(bytes).unwrap();
            room.wait().unwrap();
            assert_eq!(room.synced_bytes.load(Ordering::Acquire), bytes);
        }
    }
}
