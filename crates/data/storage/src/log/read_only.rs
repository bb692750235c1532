//! Reads the log of a stopped node without writing to it: no torn tail is cut off, and no segment is prepared or compacted.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;

use super::group::{Entry, GroupCell};
use super::record::Position;
use super::segment::{Segment, Segments};
use super::{LogEnd, read, recovery};
use crate::GroupId;
use crate::disk::{Disk as _, RealDisk};
use crate::error::Error;

/// A log that no process writes. Its methods answer as those of [`Log`](super::Log) would after recovery.
pub struct ReadOnlyLog {
    segments: Segments,
    end: Option<Position>,
    groups: HashMap<u32, GroupCell, foldhash::fast::RandomState>,
}

impl ReadOnlyLog {
    /// Reads the log in `dir`, and verifies the checksums of all its records. Blocks for up to a second per gigabyte.
    ///
    /// # Errors
    /// [`Error::Damaged`] if synced data can no longer be read; [`Error::Io`].
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let names = RealDisk.list(dir).map_err(Error::io("list", dir))?;
        let open = |number| Segment::open_read_only(dir, number).map(Arc::new);
        let numbers = recovery::segment_numbers(dir, &names)?.into_iter();
        let files: Vec<_> = numbers.map(open).collect::<Result<_, _>>()?;
        let replayed = recovery::replay(dir, &files)?;
        let end = replayed.end(&files);
        let mut groups = replayed.groups;
        let segments = Segments::default();
        files.into_iter().for_each(|file| segments.push(file));
        recovery::count_live(&mut groups, &segments)?;
        let cell = |(id, group)| (id, GroupCell::new(GroupId(id), group));
        let groups = groups.into_iter().map(cell).collect();
        Ok(Self {
            segments,
            end,
            groups,
        })
    }

    pub(crate) fn check_end(&self, dir: &Path, known: LogEnd) -> Result<(), Error> {
        recovery::check_end(dir, self.end, known)
    }

    /// The indexes of the group's entries.
    pub fn range(&self, group: GroupId) -> Range<u64> {
        self.groups.get(&group.0).map_or(0..0, |cell| {
            let state = cell.lock();
            state.slots.first()..state.slots.next()
        })
    }

    /// The term of an entry.
    pub fn term(&self, group: GroupId, index: u64) -> Option<u64> {
        let state = self.groups.get(&group.0)?.lock();
        state.slots.get(index).map(super::slots::Slot::term)
    }

    /// The commit index that was last [saved](super::Log::save_committed).
    pub fn committed(&self, group: GroupId) -> Option<Bytes> {
        self.groups.get(&group.0)?.lock().committed.value.clone()
    }

    /// Reads the existing entries of `range` in order: as many as fit into `bytes_max` bytes of payload, but at least one.
    ///
    /// # Errors
    /// [`Error::Damaged`] if an entry is corrupt; [`Error::Io`].
    pub fn read(
        &self,
        group: GroupId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, Error> {
        match self.groups.get(&group.0) {
            Some(cell) => read::read(&self.segments, cell, range, bytes_max),
            None => Ok(Vec::new()),
        }
    }
}
