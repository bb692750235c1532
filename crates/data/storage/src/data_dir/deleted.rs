//! Saves the directory itself, its lock and its small files, after another program has deleted or
//! replaced them.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use super::{DataDir, FORMAT_FILE, LOCK_FILE, lock};
use crate::disk::{Disk as _, RealDisk, is_at};
use crate::error::Error;

impl DataDir {
    /// Takes the lock again if its file was deleted, after passing its path to `found`. Nothing
    /// else may be saved unless this succeeds. `is_foreign` says whether the path now leads to the
    /// directory of another node. Blocks.
    ///
    /// # Errors
    /// [`Error::Moved`], [`Error::Replaced`], [`Error::InUse`], [`Error::Io`].
    pub fn keep_lock(
        &self,
        is_foreign: impl FnOnce() -> bool,
        found: &dyn Fn(&Path),
    ) -> Result<(), Error> {
        let mut held = self.lock.lock();
        let file = self.path.join(LOCK_FILE);
        if is_at(&held, &file).map_err(Error::io("inspect", &file))? {
            return Ok(());
        }
        // A moved directory is complete, whereas a copy would lack the files that are not open.
        let is_moved = !magpie_platform::is_deleted(&held);
        let path = self.path.clone();
        if is_moved && !path.join(FORMAT_FILE).exists() {
            return Err(Error::Moved { path });
        }
        if is_moved || is_foreign() {
            return Err(Error::Replaced { path });
        }
        found(&file);
        if !path.exists() {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
            let synced = created.and_then(|()| RealDisk.sync_dir(&path.join("..")));
            synced.map_err(Error::io("create", &path))?;
        }
        *held = lock(&path)?;
        Ok(())
    }

    /// Writes each deleted or replaced small file again, after passing its path to `found`. Blocks.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn save_deleted(&self, found: &dyn Fn(&Path)) -> Result<(), Error> {
        for (name, small) in &mut *self.small_files.lock() {
            let path = self.path.join(name);
            if !is_at(&small.file, &path).map_err(Error::io("inspect", &path))? {
                found(&path);
                small.file = self.replace_using_reserve(name, &small.content)?;
            }
        }
        Ok(())
    }
}
