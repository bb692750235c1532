//! Shard files: append-only files that are read whole. They hold the memberships.
//!
//! ```text
//! memberships/NAME-00000035
//! ```
//!
//! A file has no structure here. Its owner stores its [`ShardFile`], and any bytes beyond that
//! length are left from a crash. The files share the claim and the reserve of the payload files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Claim;
use crate::disk::DiskFile;
use crate::error::Error;

const DIRECTORY: &str = "memberships";
/// A long write is synced in pieces of this length, so that it never holds up the log's syncs.
const PIECE_BYTES: usize = 4 << 20;
/// A rewrite leaves this much of the disk to the log.
const LEFT_BYTES: u64 = 96 << 20;

/// Identifies a file and its content. An empty file does not exist on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardFile {
    /// The end of its name.
    pub number: u32,
    /// The length of its content.
    pub bytes: u64,
    /// The CRC-32 of its content.
    pub checksum: u32,
}

impl ShardFile {
    /// The file after `more` is appended.
    #[must_use]
    pub fn extended(self, more: &[u8]) -> Self {
        let mut checksum = crc32fast::Hasher::new_with_initial(self.checksum);
        checksum.update(more);
        Self {
            number: self.number,
            bytes: self.bytes + more.len() as u64,
            checksum: checksum.finalize(),
        }
    }
}

/// The shard files with one name. None is kept open. All methods that return a `Result` block.
#[derive(Debug, Clone)]
pub struct ShardFiles(Claim);

impl ShardFiles {
    /// The files that belong to the owner of these payload files.
    pub fn beside(payloads: &Claim) -> Self {
        let mut claim = payloads.clone();
        claim.dir = claim.dir.sibling(DIRECTORY);
        Self(claim)
    }

    /// The path of a file.
    pub fn path(&self, file: ShardFile) -> PathBuf {
        self.0.path(file.number)
    }

    /// Reads and verifies a file.
    ///
    /// # Errors
    /// [`Error::Damaged`], and as [`check`](Self::check).
    pub fn read(&self, file: ShardFile) -> Result<Vec<u8>, Error> {
        let path = self.path(file);
        let mut content = Vec::new();
        if file.bytes > 0 {
            let open = self.open(file)?;
            content = vec![0; file.bytes as usize];
            open.read_at(&mut content, 0)
                .map_err(Error::io("read", &path))?;
        }
        if crc32fast::hash(&content) != file.checksum {
            return Err(Error::damaged(path, "its checksum does not match"));
        }
        Ok(content)
    }

    /// Checks that a file is there at its full length.
    ///
    /// # Errors
    /// [`Error::Absent`], [`Error::Io`]; [`Error::Closed`] if the files have another owner.
    pub fn check(&self, file: ShardFile) -> Result<(), Error> {
        if file.bytes > 0 {
            self.open(file)?;
        }
        Ok(())
    }

    /// Appends bytes, which are durable after a [`sync`](Self::sync). Waits while the disk is full.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn append(&self, file: ShardFile, more: &[u8]) -> Result<(), Error> {
        self.0.await_data_dir()?;
        self.0.insist(|| self.write(file, more))
    }

    /// Makes a file's content durable.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn sync(&self, file: ShardFile) -> Result<(), Error> {
        if file.bytes > 0 {
            let open = self.0.insist(|| self.open(file))?;
            open.sync().map_err(Error::io("sync", &self.path(file)))?;
        }
        Ok(())
    }

    /// Durably writes a new file. It neither waits for disk space nor takes the last of it.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn create(&self, number: u32, content: &[u8]) -> Result<ShardFile, Error> {
        let empty = ShardFile {
            number,
            ..ShardFile::default()
        };
        if content.is_empty() {
            return Ok(empty);
        }
        self.0.await_data_dir()?;
        self.check_space(&self.path(empty), content.len() as u64 + LEFT_BYTES)?;
        self.write(empty, content)?;
        let file = empty.extended(content);
        self.sync(file)?;
        Ok(file)
    }

    /// Durably removes all other files.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Closed`].
    pub fn retain(&self, files: &[ShardFile]) -> Result<(), Error> {
        let mut unused = self.0.insist(|| self.0.numbers())?;
        unused.retain(|number| !files.iter().any(|it| it.number == *number && it.bytes > 0));
        self.0.remove(&unused)
    }

    fn check_space(&self, path: &Path, needed: u64) -> Result<(), Error> {
        if self.0.dir.free_bytes() >= needed {
            return Ok(());
        }
        let why = format!("it needs {} MiB; free some space", needed >> 20);
        let full = io::Error::new(io::ErrorKind::StorageFull, why);
        Err(Error::io("create", path)(full))
    }

    fn write(&self, file: ShardFile, more: &[u8]) -> Result<(), Error> {
        let path = self.path(file);
        let open = match file.bytes {
            0 => self.0.dir.create(&path)?,
            _ => self.open(file)?,
        };
        let offsets = (file.bytes..).step_by(PIECE_BYTES);
        for (piece, offset) in more.chunks(PIECE_BYTES).zip(offsets) {
            open.write_at(piece, offset)
                .map_err(Error::io("write", &path))?;
            if (offset as usize % PIECE_BYTES) + piece.len() >= PIECE_BYTES {
                open.sync().map_err(Error::io("sync", &path))?;
            }
        }
        Ok(())
    }

    fn open(&self, file: ShardFile) -> Result<Arc<dyn DiskFile>, Error> {
        let path = self.path(file);
        let reason = match self.0.dir.open(&path)? {
            Some(open) if open.bytes().map_err(Error::io("inspect", &path))? >= file.bytes => {
                return Ok(open);
            }
            Some(_) => "the file is truncated",
            None => "it is missing",
        };
        // A new owner removes the files.
        self.0.check()?;
        Err(Error::Absent { file: path, reason })
    }
}
