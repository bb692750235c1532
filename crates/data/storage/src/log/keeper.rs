//! The thread that keeps segments: prepares them ahead of the committer, drops those that nobody
//! needs, and recycles their files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::OpenLog;
use super::queue::{Action, Operation};
use super::reserve::Reserve;
use super::scrub::Scrub;
use super::segment::Segment;
use super::spares::Spares;
use crate::disk::{Disk, DiskFile};
use crate::error::Error;
use crate::space::Level;

const FILL_BYTES: usize = magpie_platform::disk::bytes_per_sync(256 << 10) as usize;
/// How many bytes of zeros share a sync while no spare segment is ready.
const URGENT_BYTES: u32 = 4 << 20;
/// A new segment must leave free disk space of at least its own length divided by this.
const LEFT_FRACTION: u32 = 16;
/// Unless space is tight, up to `spare_segments` files always wait for reuse. Further ones wait this
/// long, which outlasts the pause between two trims of a busy log ...
const SURPLUS_KEPT_FOR: Duration = Duration::from_secs(15);
/// ... and together take at most the disk's free space divided by this.
const SURPLUS_FRACTION: u64 = 8;
/// How long the keeper rests without being called: how soon it sees room on a full disk.
const REST: Duration = Duration::from_millis(200);

/// A file of full length whose content no longer matters.
#[derive(Debug)]
pub(super) struct FreeFile {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) bytes: u32,
    since: Instant,
}

impl FreeFile {
    pub(super) fn new(path: PathBuf, file: Arc<dyn DiskFile>, bytes: u32) -> Self {
        Self {
            path,
            file,
            bytes,
            since: Instant::now(),
        }
    }

    /// Whether it has this length, and no other program has deleted or replaced it.
    fn is_reusable(&self, bytes: u32) -> bool {
        self.bytes == bytes && self.file.is_at(&self.path).unwrap_or(false)
    }
}

pub(super) struct Keeper {
    pub(super) shared: Arc<OpenLog>,
    /// Number of the next segment to prepare.
    next: u32,
    /// The oldest comes first, and is reused last.
    free: Vec<FreeFile>,
    /// The last attempt to prepare a segment found no room.
    is_full: bool,
    reserve: Reserve,
    /// No later segment was made of a recycled file. At first, that is unknown of all existing ones.
    pub(super) last_recycled: u32,
    /// While it runs, no file is recycled.
    pub(super) scrub: Option<Scrub>,
}

impl Keeper {
    pub(super) fn new(
        shared: Arc<OpenLog>,
        next: u32,
        free: Vec<FreeFile>,
        reserve: Reserve,
    ) -> Self {
        Self {
            shared,
            next,
            free,
            is_full: false,
            reserve,
            last_recycled: next - 1,
            scrub: None,
        }
    }

    pub(super) fn run(mut self) {
        loop {
            // While the log closes, the queue takes nothing more, but the committer may need
            // spares for what is in it.
            let result = unless_closed(self.drop_unneeded())
                .and_then(|()| self.prepare())
                .and_then(|()| unless_closed(self.advance_scrub()))
                .and_then(|()| unless_closed(self.compact()))
                .and_then(|()| self.watch_space());
            if let Err(error) = result {
                tracing::error!(%error, "log segment maintenance failed");
                return self.shared.spares.fail(error);
            }
            self.finish_scrub();
            if !self.shared.spares.wait_as_keeper(REST) {
                return;
            }
        }
    }

    /// Prepares spares. A full disk is not an error: the next round tries again.
    pub(super) fn prepare(&mut self) -> Result<(), Error> {
        match self.prepare_all() {
            Err(error) if error.is_shortage() => {
                if !self.is_full {
                    tracing::warn!(%error, "cannot create a log segment; retrying until there is free space");
                }
                self.shared.spares.set_full();
                self.is_full = true;
                self.abandon_scrub();
                Ok(())
            }
            // The file was deleted, or its directory moved. The committer waits as on a full disk.
            Err(error) if error.is_not_found() => {
                self.shared.spares.set_full();
                Ok(())
            }
            result => {
                self.is_full = false;
                result
            }
        }
    }

    /// Whether this many files may wait for reuse. Without reuse, a busy log writes twice as much,
    /// because each new file is filled first.
    fn has_room_for(&self, files: usize) -> bool {
        let options = &self.shared.options;
        let surplus = files.saturating_sub(options.spare_segments) as u64;
        let bytes = surplus * u64::from(options.segment_bytes);
        let threshold = self.shared.free_space.threshold_bytes();
        bytes == 0 || bytes <= self.free_bytes().saturating_sub(threshold) / SURPLUS_FRACTION
    }

    /// Deletes the surplus of files that have waited too long, or whose space is needed.
    fn delete_surplus(&mut self, now: Instant) -> Result<(), Error> {
        let spares = self.shared.options.spare_segments;
        let is_tight = self.shared.free_space.is_tight();
        // The files for missing spares stay, because there may be no space to create them again.
        let kept = if is_tight {
            spares.saturating_sub(self.shared.spares.count())
        } else {
            spares
        };
        while self.free.len() > kept
            && (is_tight
                || now - self.free[0].since >= SURPLUS_KEPT_FOR
                || !self.has_room_for(self.free.len()))
        {
            match remove(&*self.shared.disk, &self.free[0].path) {
                Err(error) if error.is_shortage() => break,
                removed => removed?,
            }
            self.free.remove(0);
        }
        Ok(())
    }

    fn watch_space(&mut self) -> Result<(), Error> {
        self.delete_surplus(Instant::now())?;
        let options = &self.shared.options;
        let free = self.free_bytes();
        let has_spare = self.shared.spares.count() > 0;
        let segment = u64::from(options.segment_bytes);
        // The committer says so when a write found no room.
        let has_failed = self
            .shared
            .write_hit_full_disk
            .swap(false, Ordering::AcqRel);
        let disk = &*self.shared.disk;
        self.reserve.follow(
            disk,
            has_failed || free < segment / 2,
            free,
            segment + options.hard_free_bytes,
        )?;
        let floor = if (self.is_full && !has_spare) || has_failed || self.reserve.is_given() {
            Level::Exhausted
        } else if self.is_full {
            Level::Low
        } else {
            Level::Ample
        };
        let segments = self.shared.segments.all();
        let live_bytes = segments.iter().map(|it| it.live_bytes()).sum();
        self.shared.free_space.measured(free, live_bytes, floor);
        Ok(())
    }

    /// Unknown counts as room: a full disk shows when a spare is prepared.
    fn free_bytes(&self) -> u64 {
        let free = self.shared.disk.free_bytes(&self.shared.dir);
        free.unwrap_or(u64::MAX)
    }

    /// Returns early once the committer has begun another segment, and continues in the next round.
    /// Under a heavy load, the keeper would otherwise never get to drop and recycle old segments.
    fn prepare_all(&mut self) -> Result<(), Error> {
        let active = self.shared.completed_segment.load(Ordering::Acquire);
        while self.shared.spares.count() < self.shared.options.spare_segments {
            if self.shared.spares.is_closed() {
                break;
            }
            let (disk, dir) = (&*self.shared.disk, &self.shared.dir);
            let free = match self.free.pop() {
                Some(free) if !free.is_reusable(self.shared.options.segment_bytes) => {
                    remove(disk, &free.path)?;
                    continue;
                }
                Some(free) => {
                    self.last_recycled = self.next;
                    free
                }
                None => {
                    let path = dir.join("filling.new");
                    let bytes = self.shared.options.segment_bytes;
                    // An attempt that fails would take the last room from others for a moment, again and again.
                    if self.free_bytes() < u64::from(bytes + bytes / LEFT_FRACTION) {
                        let full = io::Error::from(io::ErrorKind::StorageFull);
                        return Err(Error::io("reserve disk space for", &path)(full));
                    }
                    match create_filled(disk, &path, bytes, Fill::Gently(&self.shared.spares)) {
                        Ok(file) => FreeFile::new(path, file, bytes),
                        Err(error) => {
                            // What was reserved of it is wanted elsewhere.
                            let _ = disk.remove(&path);
                            return Err(error);
                        }
                    }
                }
            };
            let file = Arc::clone(&free.file);
            let begun = Segment::begin(disk, dir, &free.path, file, free.bytes, self.next);
            let segment = begun.inspect_err(|_| self.free.push(free))?;
            self.next += 1;
            self.shared.spares.add(segment);
            if self.shared.completed_segment.load(Ordering::Acquire) > active {
                self.shared.spares.call_keeper();
                break;
            }
        }
        Ok(())
    }

    /// Drops segments from the oldest on, as long as nothing in them counts.
    pub(super) fn drop_unneeded(&mut self) -> Result<(), Error> {
        while let Some(oldest) = self.shared.segments.oldest() {
            let completed = self.shared.completed_segment.load(Ordering::Acquire);
            if oldest.number >= completed || oldest.live_bytes() > 0 {
                break;
            }
            // The log says first which segments are gone on purpose; one that is missing otherwise
            // is a damage that recovery must notice.
            let number = oldest.number;
            drop(oldest);
            self.wait_for(Action::Drop(number + 1))?;
            self.retire()?;
        }
        Ok(())
    }

    fn retire(&mut self) -> Result<(), Error> {
        let shared = Arc::clone(&self.shared);
        let names = shared.names.lock();
        let Some(segment) = shared.segments.pop_oldest() else {
            return Ok(());
        };
        drop(names);
        let disk = &*shared.disk;
        let wanted = self.scrub.is_none()
            && self.has_room_for(self.free.len() + 1)
            && segment.bytes == shared.options.segment_bytes;
        let old_path = segment.path.clone();
        // Who still reads from the segment keeps its file from being written over.
        let kept = match Arc::try_unwrap(segment) {
            Ok(segment) if wanted => {
                let path = shared.dir.join(format!("{:010}.free", segment.number));
                match disk.rename(&old_path, &path) {
                    Ok(()) => Some(FreeFile::new(
                        path,
                        segment.file.into_inner(),
                        segment.bytes,
                    )),
                    Err(error) => {
                        let error = Error::io("rename", &old_path)(error);
                        // A name may need room, a removal gives some.
                        if !error.is_shortage() && !error.is_not_found() {
                            return Err(error);
                        }
                        None
                    }
                }
            }
            _ => None,
        };
        self.insist(|| {
            if kept.is_none() {
                remove(disk, &old_path)?;
            }
            disk.sync_dir(&shared.dir)
                .map_err(Error::io("sync", &shared.dir))
        })?;
        self.free.extend(kept);
        Ok(())
    }

    /// Deletes the files that await recycling. The next drop of a segment makes that durable.
    pub(super) fn delete_free_files(&mut self) -> Result<(), Error> {
        let disk = Arc::clone(&self.shared.disk);
        while let Some(free) = self.free.pop() {
            self.insist(|| remove(&*disk, &free.path))?;
        }
        Ok(())
    }

    /// Does what must be done before anything else, again and again while the machine is short of room or descriptors.
    /// It also waits while the directory is missing.
    fn insist(&mut self, act: impl Fn() -> Result<(), Error>) -> Result<(), Error> {
        loop {
            match act() {
                Err(error) if error.is_shortage() || error.is_not_found() => {}
                result => return result,
            }
            if !self.shared.spares.wait_as_keeper(REST) {
                return Err(Error::Closed);
            }
            self.watch_space()?;
        }
    }

    /// Queues an operation and waits until it is durable.
    pub(super) fn wait_for(&mut self, action: Action) -> Result<(), Error> {
        let is_drop = matches!(action, Action::Drop(_));
        let landed = Arc::new(Mutex::new(None));
        let done = Box::new({
            let (landed, shared) = (landed.clone(), self.shared.clone());
            move |result| {
                *landed.lock() = Some(result);
                shared.spares.call_keeper();
            }
        });
        self.shared.queue.push(Operation {
            action,
            done: Some(done),
        })?;
        while self.shared.spares.wait_as_keeper(REST) {
            if let Some(result) = landed.lock().take() {
                return result;
            }
            // The committer may be waiting for a spare, and purges may make room for one.
            if !is_drop {
                self.drop_unneeded()?;
            }
            // Filling a file for each dropped one would keep the log from shrinking.
            if !is_drop || self.shared.spares.count() == 0 {
                self.prepare()?;
            }
            // It may also have found no room, and wait for the reserve.
            self.watch_space()?;
        }
        Err(Error::Closed)
    }
}

fn unless_closed(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::Closed | Error::Stopped { .. }) => Ok(()),
        result => result,
    }
}

/// Removes a file, unless another program has done that.
pub(super) fn remove(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(Error::io("remove", path)),
    }
}

/// How a new file is filled with zeros.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fill<'a> {
    /// Piece by piece, since one big flush would hold up the committer's. While no spare is ready,
    /// the flushes are larger, because the committer would soon wait for the whole file.
    Gently(&'a Spares),
    /// As fast as the disk takes it: nobody else writes yet.
    AtOnce,
}

/// A file whose every page is written, so that later writes change no metadata.
pub(super) fn create_filled(
    disk: &dyn Disk,
    path: &Path,
    bytes: u32,
    fill: Fill<'_>,
) -> Result<Arc<dyn DiskFile>, Error> {
    let file = disk.create(path).map_err(Error::io("create", path))?;
    file.allocate(u64::from(bytes))
        .map_err(Error::io("reserve disk space for", path))?;
    let zeros = vec![0; FILL_BYTES];
    let (mut offset, mut synced) = (0, 0);
    while offset < bytes {
        let length = (bytes - offset).min(FILL_BYTES as u32);
        file.write_at(&zeros[..length as usize], u64::from(offset))
            .map_err(Error::io("fill", path))?;
        offset += length;
        let is_due = match fill {
            Fill::Gently(spares) => spares.count() > 0 || offset - synced >= URGENT_BYTES,
            Fill::AtOnce => false,
        };
        if is_due || offset == bytes {
            file.sync().map_err(Error::io("sync", path))?;
            synced = offset;
        }
    }
    Ok(file)
}

#[cfg(test)]
mod tests;
