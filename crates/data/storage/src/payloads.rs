//! Payload files: append-only files of checksummed records, for the queued messages that have left the log.
//!
//! ```text
//! payloads/NAME-00000012    records, each: CRC-32 of its id and its bytes (u32), bytes
//! payloads.reserve          disk space for them; removed when the disk is full
//! ```
//!
//! A file has no index. Its owner stores the [`Location`] of each live record, and everything else in the file is dead.

mod claim;
mod files;
mod reader;
mod shard_files;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use magpie_failpoint::Size;
use parking_lot::Mutex;

pub use self::claim::Claim;
use self::claim::Ownership;
pub use self::files::PayloadFiles;
pub use self::reader::PayloadReader;
pub use self::shard_files::{ShardFile, ShardFiles};
use crate::disk::{Disk, DiskFile, RealDisk};
use crate::error::Error;

const CHECKSUM_BYTES: u32 = 4;
/// Enough for the messages that one trim keeps in each of eight partitions. Those trims let the log free more than that.
const RESERVE_BYTES: Size<u64> = Size::new(32 << 20, "log segment", 64 << 10);
/// The reserve is taken only if this much remains. With less, the log would refuse messages.
const AMPLE_BYTES: u64 = 256 << 20;

/// Where a record is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The number of its file.
    pub file: u32,
    /// The offset of its checksum.
    pub offset: u32,
    /// Its length, without the checksum.
    pub bytes: u32,
}

impl Location {
    /// The offset at which the next record begins.
    pub const fn end(self) -> u64 {
        self.offset as u64 + self.stored_bytes()
    }

    const fn stored_bytes(self) -> u64 {
        CHECKSUM_BYTES as u64 + self.bytes as u64
    }
}

/// The directory of a node's payload files. It is created with the first file. Clones share it.
#[derive(Debug, Clone)]
pub struct PayloadDir(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    is_read_only: bool,
    owners: Mutex<HashMap<String, Arc<Ownership>>>,
}

impl PayloadDir {
    /// The directory at `path`. Nothing is read or written yet.
    pub fn new(path: impl Into<PathBuf>, disk: impl Disk) -> Self {
        Self::with(path.into(), Arc::new(disk), false)
    }

    /// The directory of a stopped node. Its files are opened for reading only.
    pub(crate) fn read_only(path: PathBuf) -> Self {
        Self::with(path, Arc::new(RealDisk), true)
    }

    fn with(path: PathBuf, disk: Arc<dyn Disk>, is_read_only: bool) -> Self {
        Self(Arc::new(Shared {
            disk,
            path,
            is_read_only,
            owners: Mutex::default(),
        }))
    }

    /// Another directory beside this one, with the same reserve.
    fn sibling(&self, name: &str) -> Self {
        let path = self.0.path.with_file_name(name);
        Self::with(path, Arc::clone(&self.0.disk), self.0.is_read_only)
    }

    /// Takes the files with this name from their previous owner in this process. Blocks until its current operation has ended.
    #[must_use]
    pub fn claim(&self, name: &str) -> Claim {
        let ownership = Arc::clone(self.0.owners.lock().entry(name.to_owned()).or_default());
        Claim::take(self.clone(), name, ownership)
    }

    /// Refuses a directory that is missing altogether, as after an incomplete copy. Call it if there must be files.
    ///
    /// # Errors
    /// [`Error::PayloadsMissing`], [`Error::Io`].
    pub fn check_exists(&self) -> Result<(), Error> {
        let path = self.0.path.clone();
        match self.0.is_read_only || self.names()?.is_some() {
            true => Ok(()),
            false => Err(Error::PayloadsMissing { path }),
        }
    }

    /// Takes the reserve, unless it is held or the disk is nearly full. Blocks.
    pub fn keep_reserve(&self) {
        let (disk, path, bytes) = (&self.0.disk, self.reserve(), RESERVE_BYTES.get());
        let held = disk.open(&path).and_then(|file| file.bytes()).unwrap_or(0);
        if held == bytes || self.free_bytes() < bytes + AMPLE_BYTES {
            return;
        }
        if let Err(error) = disk.create(&path).and_then(|file| file.allocate(bytes)) {
            tracing::warn!(%error, "cannot reserve disk space for queued messages");
            self.give_reserve();
        }
    }

    /// Whether the disk can take this many bytes, if need be with the reserve.
    pub fn make_room(&self, bytes: u64) -> bool {
        self.free_bytes() >= bytes || (self.give_reserve() && self.free_bytes() >= bytes)
    }

    /// Returns false if there was no reserve.
    fn give_reserve(&self) -> bool {
        self.0.disk.remove(&self.reserve()).is_ok()
    }

    fn reserve(&self) -> PathBuf {
        self.0.path.with_file_name("payloads.reserve")
    }

    fn parent(&self) -> &Path {
        self.0.path.parent().unwrap_or(&self.0.path)
    }

    /// Unknown counts as ample: a write that does not fit reports that.
    fn free_bytes(&self) -> u64 {
        self.0.disk.free_bytes(self.parent()).unwrap_or(u64::MAX)
    }

    /// The names of all files; `None` if the directory does not exist.
    fn names(&self) -> Result<Option<Vec<String>>, Error> {
        match self.0.disk.list(&self.0.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            names => names.map(Some).map_err(Error::io("list", &self.0.path)),
        }
    }

    fn path_of(&self, name: &str, number: u32) -> PathBuf {
        self.0.path.join(format!("{name}-{number:08}"))
    }

    /// Opens a file; `None` if it is missing.
    fn open(&self, path: &Path) -> Result<Option<Arc<dyn DiskFile>>, Error> {
        let opened = match self.0.is_read_only {
            true => RealDisk::open_read_only(path),
            false => self.0.disk.open(path),
        };
        match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some).map_err(Error::io("open", path)),
        }
    }

    /// Creates an empty file with a durable name, and the directory if it is missing.
    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>, Error> {
        let disk = &self.0.disk;
        let file = disk
            .create_dir(&self.0.path)
            .and_then(|()| disk.create(path));
        let file = file.map_err(Error::io("create", path))?;
        self.sync(self.parent())?;
        self.sync(&self.0.path).map(|()| file)
    }

    fn sync(&self, dir: &Path) -> Result<(), Error> {
        self.0.disk.sync_dir(dir).map_err(Error::io("sync", dir))
    }
}

/// The id is part of the checksum, so that another record at the same location does not pass for this one.
fn checksum(id: u64, record: &[u8]) -> [u8; CHECKSUM_BYTES as usize] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&id.to_le_bytes());
    crc.update(record);
    crc.finalize().to_le_bytes()
}
