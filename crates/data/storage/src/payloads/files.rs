//! Appends to the payload files with one name, counts their live bytes, and removes or clears what is dead.

use std::collections::BTreeMap;
use std::sync::Arc;

use magpie_failpoint::Size;

use super::{Claim, Location, PayloadReader, checksum};
use crate::disk::DiskFile;
use crate::error::Error;

/// A file takes no more records once it has this length. It bounds one step of compaction, and one sync.
const FILE_BYTES: Size<u64> = Size::new(16 << 20, "payload file", 600);
/// Bytes that are written or cleared at a time.
const BUFFER_BYTES: usize = 256 << 10;

/// The payload files with one name. All methods that return a `Result` block, and those that write wait while the disk is full.
#[derive(Debug)]
pub struct PayloadFiles {
    claim: Claim,
    files: BTreeMap<u32, Usage>,
    /// The file that takes the next record, unless a new one does. A restart or an error ends it, because its content is unknown then.
    tail: Option<u32>,
    unsynced: Option<Unsynced>,
    next: u32,
}

#[derive(Debug, Default)]
struct Usage {
    bytes: u64,
    live_bytes: u64,
    /// The dead bytes when the file was last cleared. Their number only grows.
    cleared_bytes: u64,
}

impl Usage {
    const fn dead_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.live_bytes)
    }
}

/// The open tail, between an append and the next sync.
#[derive(Debug)]
struct Unsynced {
    number: u32,
    file: Arc<dyn DiskFile>,
    /// The offset of the buffer in the file.
    offset: u64,
    buffer: Vec<u8>,
}

impl PayloadFiles {
    /// A file is sparse if less than this percentage of it is live.
    pub const LIVE_PERCENT_MIN: u64 = 60;

    /// Finds the files on disk. They are all dead until their records are [retained](Self::retain).
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn open(claim: Claim) -> Result<Self, Error> {
        let mut files = BTreeMap::<u32, Usage>::new();
        for number in claim.numbers()? {
            let path = claim.path(number);
            let bytes = claim.dir.open(&path)?.map_or(Ok(0), |file| file.bytes());
            files.entry(number).or_default().bytes = bytes.map_err(Error::io("inspect", &path))?;
        }
        Ok(Self {
            claim,
            next: files.last_key_value().map_or(0, |(last, _)| last + 1),
            files,
            tail: None,
            unsynced: None,
        })
    }

    /// The claim to these files.
    #[must_use]
    pub const fn claim(&self) -> &Claim {
        &self.claim
    }

    /// A reader that needs no lock.
    pub fn reader(&self) -> PayloadReader {
        PayloadReader::new(self.claim.clone())
    }

    /// The length of all files.
    pub fn bytes(&self) -> u64 {
        self.files.values().map(|usage| usage.bytes).sum()
    }

    /// The live bytes of one file.
    pub fn live_bytes(&self, file: u32) -> u64 {
        self.files.get(&file).map_or(0, |usage| usage.live_bytes)
    }

    /// Counts a record as live. Returns false if its file is missing or too short.
    pub fn retain(&mut self, location: Location) -> bool {
        self.next = self.next.max(location.file.saturating_add(1));
        let usage = self.files.entry(location.file).or_default();
        usage.live_bytes += location.stored_bytes();
        location.end() <= usage.bytes
    }

    /// Counts a retained record as dead.
    pub fn release(&mut self, location: Location) {
        if let Some(usage) = self.files.get_mut(&location.file) {
            usage.live_bytes -= location.stored_bytes();
        }
    }

    /// Appends a record, which is durable after the next [`sync`](Self::sync).
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Closed`]. All records since the last sync are lost then.
    pub fn append(&mut self, id: u64, record: &[u8]) -> Result<Location, Error> {
        let mut tail = self.unsynced.take().map_or_else(|| self.open_tail(), Ok)?;
        let location = Location {
            file: tail.number,
            offset: u32::try_from(tail.offset + tail.buffer.len() as u64).expect("a file is small"),
            bytes: u32::try_from(record.len()).expect("a record is far below 4 GiB"),
        };
        self.files.entry(tail.number).or_default().bytes = location.end();
        tail.buffer.extend_from_slice(&checksum(id, record));
        tail.buffer.extend_from_slice(record);
        if tail.buffer.len() >= BUFFER_BYTES {
            self.write(&mut tail)?;
        }
        self.unsynced = Some(tail);
        if location.end() >= FILE_BYTES.get() {
            self.sync()?;
            self.tail = None;
        }
        Ok(location)
    }

    /// Makes all appended records durable.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn sync(&mut self) -> Result<(), Error> {
        let Some(mut tail) = self.unsynced.take() else {
            return Ok(());
        };
        self.write(&mut tail)?;
        let synced = tail.file.sync();
        synced.map_err(Error::io("sync", &self.claim.path(tail.number)))?;
        self.tail = Some(tail.number);
        Ok(())
    }

    /// Appends no more records to this file. Call it after a sync.
    pub fn seal(&mut self, file: u32) {
        self.tail.take_if(|tail| *tail == file);
    }

    /// The files whose live records are worth moving, those with the most dead bytes first.
    pub fn sparse(&self) -> Vec<u32> {
        let mut sparse = Vec::from_iter(&self.files);
        sparse.retain(|(_, it)| it.live_bytes * 100 < it.bytes * Self::LIVE_PERCENT_MIN);
        sparse.sort_by_key(|(_, it)| std::cmp::Reverse(it.dead_bytes()));
        sparse.into_iter().map(|(number, _)| *number).collect()
    }

    /// Whether a file has no live record.
    pub fn has_unused(&self) -> bool {
        self.files.values().any(|usage| usage.live_bytes == 0)
    }

    /// Durably removes the files without a live record.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Closed`].
    pub fn remove_unused(&mut self) -> Result<(), Error> {
        let unused = self.files.iter().filter(|(_, it)| it.live_bytes == 0);
        let unused: Vec<u32> = unused.map(|(number, _)| *number).collect();
        self.claim.remove(&unused)?;
        for number in unused {
            self.seal(number);
            self.files.remove(&number);
        }
        Ok(())
    }

    /// The files with dead bytes that may not be zero.
    pub fn uncleared(&self) -> Vec<u32> {
        let files = self.files.iter();
        let files =
            files.filter(|(_, it)| it.dead_bytes() != it.cleared_bytes || it.bytes < it.live_bytes);
        files.map(|(number, _)| *number).collect()
    }

    /// Durably overwrites everything in a file with zeros, except the `live` records. What is zero already is not written again.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn clear(&mut self, number: u32, mut live: Vec<Location>) -> Result<(), Error> {
        let path = self.claim.path(number);
        if let Some(file) = self.claim.dir.open(&path)? {
            live.sort_unstable();
            let cleared = clear_between(&*file, &live).and_then(|()| file.sync());
            cleared.map_err(Error::io("overwrite deleted messages in", &path))?;
        }
        if let Some(usage) = self.files.get_mut(&number) {
            usage.cleared_bytes = usage.dead_bytes();
        }
        Ok(())
    }

    fn open_tail(&mut self) -> Result<Unsynced, Error> {
        let (claim, dir) = (&self.claim, &self.claim.dir);
        let unsynced = |number, file, offset| Unsynced {
            number,
            file,
            offset,
            buffer: Vec::new(),
        };
        if let Some(number) = self.tail.take()
            && let Some(file) = claim.insist(|| dir.open(&claim.path(number)))?
        {
            return Ok(unsynced(number, file, self.files[&number].bytes));
        }
        let (number, path) = (self.next, claim.path(self.next));
        self.next += 1;
        self.files.insert(number, Usage::default());
        let file = claim.insist(|| dir.create(&path))?;
        Ok(unsynced(number, file, 0))
    }

    fn write(&self, tail: &mut Unsynced) -> Result<(), Error> {
        let path = self.claim.path(tail.number);
        let write = || tail.file.write_at(&tail.buffer, tail.offset);
        (self.claim).insist(|| write().map_err(Error::io("write", &path)))?;
        tail.offset += tail.buffer.len() as u64;
        tail.buffer.clear();
        Ok(())
    }
}

/// Zeroes the gaps before, between and after the sorted records.
fn clear_between(file: &dyn DiskFile, live: &[Location]) -> std::io::Result<()> {
    let length = file.bytes()?;
    let starts = [0].into_iter().chain(live.iter().map(|it| it.end()));
    let ends = live.iter().map(|it| length.min(it.offset.into()));
    let mut buffer = vec![0; BUFFER_BYTES];
    for (start, end) in starts.zip(ends.chain([length])) {
        for offset in (start..end).step_by(BUFFER_BYTES) {
            let piece = &mut buffer[..BUFFER_BYTES.min((end - offset) as usize)];
            // A write also cures a sector that cannot be read.
            if file.read_at(piece, offset).is_err() || piece.iter().any(|byte| *byte != 0) {
                piece.fill(0);
                file.write_at(piece, offset)?;
            }
        }
    }
    Ok(())
}
