//! Reads and verifies records of payload files.

use std::sync::Arc;

use bytes::Bytes;
use rustix::io::Errno;

use super::{CHECKSUM_BYTES, Claim, Location, checksum};
use crate::disk::DiskFile;
use crate::error::Error;

/// Reads the files with one name, while their owner changes them. It keeps the last file open, so use a clone for each batch of reads.
#[derive(Debug, Clone)]
pub struct PayloadReader {
    claim: Claim,
    last: Option<(u32, Arc<dyn DiskFile>)>,
}

impl PayloadReader {
    pub(super) const fn new(claim: Claim) -> Self {
        Self { claim, last: None }
    }

    /// Reads the record that was appended with this id. Blocks.
    ///
    /// # Errors
    /// [`Error::Damaged`] or [`Error::Absent`], also if the record is no longer live;
    /// [`Error::Io`] if a later attempt may succeed; [`Error::Closed`] if the files have another owner.
    pub fn read(&mut self, id: u64, location: Location) -> Result<Bytes, Error> {
        let read = self.read_verified(id, location);
        read.or_else(|error| self.claim.check().and(Err(error)))
    }

    /// Whether the file with this number is known not to exist. Blocks.
    pub fn is_missing(&self, file: u32) -> bool {
        matches!(self.claim.path(file).try_exists(), Ok(false))
    }

    fn read_verified(&mut self, id: u64, location: Location) -> Result<Bytes, Error> {
        let path = || self.claim.path(location.file);
        let damaged = |reason| Error::Damaged {
            file: path(),
            offset: location.offset.into(),
            reason,
        };
        let absent = |reason| Error::Absent {
            file: path(),
            reason,
        };
        let file = match self.last.take() {
            Some((number, file)) if number == location.file => file,
            _ => (self.claim.dir.open(&path())?).ok_or_else(|| absent("it is missing"))?,
        };
        let mut stored = vec![0; CHECKSUM_BYTES as usize + location.bytes as usize];
        let read = file.read_at(&mut stored, location.offset.into());
        self.last = Some((location.file, file));
        match read {
            Ok(read) if read < stored.len() => return Err(absent("the file is truncated")),
            Ok(_) => {}
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => {
                return Err(absent("the disk cannot read it"));
            }
            Err(error) => return Err(Error::io("read", &path())(error)),
        }
        let mut record = Bytes::from(stored);
        match record.split_to(CHECKSUM_BYTES as usize)[..] == checksum(id, &record) {
            true => Ok(record),
            false => Err(damaged("the checksum of a queued message does not match")),
        }
    }
}
