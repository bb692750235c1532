//! Saves segments that another program has deleted or replaced. Their content exists for as long as
//! they are open, but it cannot get a name again, so it is copied.

use std::path::Path;
use std::sync::Arc;

use super::segment::{Segment, number_of};
use super::{Log, OpenLog};
use crate::disk::DiskFile;
use crate::error::Error;

/// Recovery removes files with this ending.
const COPY: &str = "saving.new";
const PIECE_BYTES: usize = 1 << 20;

impl Log {
    /// Writes each deleted or replaced segment again, after passing its path to `found`. Blocks.
    /// Commits wait only while the active segment is copied.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Damaged`] if a segment was truncated. The others are saved anyway.
    pub fn save_deleted(&self, found: &dyn Fn(&Path)) -> Result<(), Error> {
        let log = &self.shared;
        let mut result = Ok(());
        let mut number = 0;
        loop {
            let _names = log.names.lock();
            let oldest = log.segments.oldest().map_or(0, |it| it.number);
            number = oldest.max(number + 1);
            // In this order, a spare that becomes active meanwhile is not missed.
            let Some(segment) = log.spares.get(number).or_else(|| log.segments.get(number)) else {
                return result;
            };
            let is_in_place = segment.file.read().is_at(&segment.path);
            if !is_in_place.map_err(Error::io("inspect", &segment.path))? {
                found(&segment.path);
                log.prepare_dir(oldest)?;
                log.save(&segment)?;
            }
            result = result.and_then(|()| segment.check_length());
        }
    }
}

impl OpenLog {
    /// Creates the directory again. If an older copy has replaced it, removes the segments that
    /// the log has dropped since: recovery would refuse the gap after them.
    fn prepare_dir(&self, oldest: u32) -> Result<(), Error> {
        let Self { disk, dir, .. } = self;
        let prepare = || {
            disk.create_dir(dir)?;
            disk.sync_dir(&dir.join(".."))?;
            let mut dropped = disk.list(dir)?;
            dropped.retain(|name| number_of(name).is_some_and(|it| it < oldest));
            dropped.iter().try_for_each(|it| disk.remove(&dir.join(it)))
        };
        prepare().map_err(Error::io("restore", dir))
    }

    fn save(&self, segment: &Segment) -> Result<(), Error> {
        let Self { disk, dir, .. } = self;
        let path = dir.join(COPY);
        let mut file = segment.file.write();
        match self.copy(&**file, &path, &segment.path) {
            Ok(copy) => *file = copy,
            Err(error) => {
                // The disk may be full.
                let _ = disk.remove(&path);
                return Err(Error::io("save", &segment.path)(error));
            }
        }
        disk.sync_dir(dir).map_err(Error::io("sync", dir))
    }

    fn copy(
        &self,
        from: &dyn DiskFile,
        temporary: &Path,
        to: &Path,
    ) -> std::io::Result<Arc<dyn DiskFile>> {
        let copy = self.disk.create(temporary)?;
        let bytes = from.bytes()?;
        copy.allocate(bytes)?;
        let mut piece = vec![0; PIECE_BYTES];
        for offset in (0..bytes).step_by(PIECE_BYTES) {
            let read = from.read_at(&mut piece, offset)?;
            copy.write_at(&piece[..read], offset)?;
        }
        copy.sync()?;
        self.disk.rename(temporary, to)?;
        Ok(copy)
    }
}
