//! The directory of a node: one process at a time, one format.
//!
//! ```text
//! LOCK      held while a process runs; its process id
//! FORMAT    the number of the data format
//! LOG_END   a position up to which the log was durable
//! TIME      a recent reading of cluster time
//! reserve   room for small files on a full disk; removed when it is needed
//! log/      the node-wide log
//! db/       the key-value store; while it is rewritten, also db.new/ and db.old/
//! payloads/ the payload files, with their own reserve beside them
//! memberships/ the shard files
//! ```
//! While a restore fills the directory, it has `restoring/` and no `FORMAT`.
//! Further small files, such as `node.json` and `SCRUB`, belong to the caller and are written with [`DataDir::write_file`].

mod deleted;
mod offline;
mod saved_time;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::ballast;
use crate::disk::{Disk as _, RealDisk, descriptors};
use crate::error::Error;
use crate::log::{LogEnd, segment_number_of};
pub use offline::{StoppedDataDir, UnfinishedDataDir};

/// The format of a new directory, which everybody reads.
const FORMAT_FIRST: u32 = 1;
const LOCK_FILE: &str = "LOCK";
const FORMAT_FILE: &str = "FORMAT";
const LOG_END_FILE: &str = "LOG_END";
const RESERVE_FILE: &str = "reserve";
const RESTORING_DIR: &str = "restoring";
const LOST_AND_FOUND: &str = "lost+found";
/// Enough for all small files together, and for what the key-value store writes when it is opened.
const RESERVE_BYTES: u32 = 4 << 20;
/// The reserve is taken when so much would be left.
const PLENTY_BYTES: u64 = 64 << 20;

/// An open data directory. The lock is held until this is dropped or the process ends.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: Mutex<File>,
    /// By name. Locked while one of them is written.
    small_files: Mutex<BTreeMap<String, SmallFile>>,
}

/// A small file as this process has written or accepted it.
#[derive(Debug)]
struct SmallFile {
    file: File,
    content: Vec<u8>,
}

impl DataDir {
    /// Opens a data directory, or creates one where there is none or an empty directory. `newest` is the newest data format that the caller reads.
    ///
    /// # Errors
    /// [`Error::InUse`], [`Error::NewerFormat`], [`Error::NotADataDirectory`], [`Error::UnfinishedRestore`], [`Error::Io`].
    pub fn open(path: impl AsRef<Path>, newest: u32) -> Result<Self, Error> {
        let path = path.as_ref().to_owned();
        std::fs::create_dir_all(&path).map_err(Error::io("create", &path))?;
        refuse_foreign(&path, &[])?;
        let dir = Self::new(&path, lock(&path)?);
        if dir.free_bytes() < u64::from(RESERVE_BYTES) {
            dir.give_reserve();
        }
        match dir.read_file(FORMAT_FILE)? {
            None => dir.set_format(FORMAT_FIRST)?,
            Some(content) => {
                dir.refuse_newer(dir.parse_format(&content)?, newest)?;
                let path = path.join(FORMAT_FILE);
                let file = File::open(&path).map_err(Error::io("open", &path))?;
                let format = SmallFile { file, content };
                dir.small_files.lock().insert(FORMAT_FILE.into(), format);
            }
        }
        for sub in [dir.log_dir(), dir.db_dir()] {
            std::fs::create_dir_all(&sub).map_err(Error::io("create", &sub))?;
        }
        dir.sync()?;
        Ok(dir)
    }

    /// Makes a new data directory, which may already hold the `expected` entries. An existing one is left as it is.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn prepare(path: &Path, expected: &[OsString]) -> Result<(), Error> {
        if path.join(FORMAT_FILE).exists() {
            return Ok(());
        }
        std::fs::create_dir_all(path).map_err(Error::io("create", path))?;
        refuse_foreign(path, expected)?;
        let dir = Self::new(path, lock(path)?);
        // Another process may have come first.
        if dir.read_file(FORMAT_FILE)?.is_none() {
            dir.set_format(FORMAT_FIRST)?;
        }
        Ok(())
    }

    fn new(path: &Path, lock: File) -> Self {
        Self {
            path: path.to_owned(),
            lock: Mutex::new(lock),
            small_files: Mutex::default(),
        }
    }

    /// The data format: nothing in the directory is of a newer one, and who does not know it opens nothing here.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn format(&self) -> Result<u32, Error> {
        let content = self.read_file(FORMAT_FILE)?;
        self.parse_format(&content.unwrap_or_default())
    }

    /// Sets the format: before anything newer is written, or when nothing of the present one is there. On disk when this returns.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn set_format(&self, format: u32) -> Result<(), Error> {
        self.write_file(FORMAT_FILE, format!("{format}\n").as_bytes())
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Where the node-wide log lives.
    pub fn log_dir(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Whether the log has a segment. It always has one after its first opening.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn has_log(&self) -> Result<bool, Error> {
        match RealDisk.list(&self.log_dir()) {
            Ok(names) => Ok(names.iter().any(|name| segment_number_of(name).is_some())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(Error::io("list", &self.log_dir())(error)),
        }
    }

    /// Refuses a directory whose log was deleted.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn check_log(&self) -> Result<(), Error> {
        let reason = "the files of the write-ahead log are missing";
        let deleted = || Error::damaged(self.log_dir(), reason);
        self.has_log()?.then_some(()).ok_or_else(deleted)
    }

    /// The last [recorded](Self::record_log_end) end of the log that has reached the disk.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn log_end(&self) -> Result<LogEnd, Error> {
        let content = self.read_file(LOG_END_FILE)?.unwrap_or_default();
        Ok(LogEnd::decode(&content).unwrap_or_default())
    }

    /// Records the end of the log, without a sync. A failure leaves an older record or none.
    pub fn record_log_end(&self, end: LogEnd) {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        let file = options.open(self.path.join(LOG_END_FILE));
        if let Err(error) = file.and_then(|it| it.write_all_at(&end.encode(), 0)) {
            tracing::debug!(%error, "cannot record the end of the log");
        }
    }

    /// Whether the key-value store has any file.
    pub fn has_store(&self) -> bool {
        std::fs::read_dir(self.db_dir()).is_ok_and(|mut files| files.next().is_some())
    }

    /// Where the key-value store lives.
    pub fn db_dir(&self) -> PathBuf {
        self.path.join("db")
    }

    /// Where the payload files live.
    pub fn payload_dir(&self) -> PathBuf {
        self.path.join("payloads")
    }

    /// Reads a small file of the directory; none if it does not exist.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let path = self.path.join(name);
        let mut content = Vec::new();
        let read = descriptors::open(|| File::open(&path))
            .and_then(|mut file| file.read_to_end(&mut content));
        match read {
            Ok(_) => Ok(Some(content)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Error::io("read", &path)(error)),
        }
    }

    /// Writes a small file of the directory. When this returns, the new content survives a loss of
    /// power; until then, the old one does.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn write_file(&self, name: &str, content: &[u8]) -> Result<(), Error> {
        let mut small_files = self.small_files.lock();
        let file = self.replace_using_reserve(name, content)?;
        let content = content.to_vec();
        small_files.insert(name.to_owned(), SmallFile { file, content });
        Ok(())
    }

    fn replace_using_reserve(&self, name: &str, content: &[u8]) -> Result<File, Error> {
        match self.replace_file(name, content) {
            Err(error) if error.is_shortage() && self.give_reserve() => {
                self.replace_file(name, content)
            }
            written => written,
        }
    }

    /// Takes back the room that is kept for small files on a full disk, if it was given away and the disk has plenty again. Blocks.
    pub fn keep_reserve(&self) {
        let path = self.path.join(RESERVE_FILE);
        let length = path.metadata().map_or(0, |found| found.len());
        if length == u64::from(RESERVE_BYTES)
            || self.free_bytes() < u64::from(RESERVE_BYTES) + PLENTY_BYTES
        {
            return;
        }
        if let Err(error) = ballast::fill(&RealDisk, &path, RESERVE_BYTES) {
            tracing::warn!(%error, "cannot reserve disk space for small files");
            self.give_reserve();
        }
    }

    /// False if there was none.
    fn give_reserve(&self) -> bool {
        std::fs::remove_file(self.path.join(RESERVE_FILE)).is_ok()
    }

    /// Unknown counts as room: what does not fit says so.
    fn free_bytes(&self) -> u64 {
        RealDisk.free_bytes(&self.path).unwrap_or(u64::MAX)
    }

    fn replace_file(&self, name: &str, content: &[u8]) -> Result<File, Error> {
        let path = self.path.join(name);
        let new = self.path.join(format!("{name}.new"));
        let file = descriptors::open(|| File::create(&new))
            .and_then(|mut file| {
                file.write_all(content)?;
                file.sync_all().map(|()| file)
            })
            .map_err(Error::io("write", &new))?;
        std::fs::rename(&new, &path).map_err(Error::io("rename", &new))?;
        self.sync().map(|()| file)
    }

    fn sync(&self) -> Result<(), Error> {
        RealDisk
            .sync_dir(&self.path)
            .map_err(Error::io("sync", &self.path))
    }

    fn refuse_newer(&self, found: u32, known: u32) -> Result<(), Error> {
        if found > known {
            let path = self.path.clone();
            return Err(Error::NewerFormat { path, found, known });
        }
        Ok(())
    }

    fn parse_format(&self, content: &[u8]) -> Result<u32, Error> {
        std::str::from_utf8(content)
            .ok()
            .and_then(|text| text.trim().parse::<u32>().ok())
            .ok_or_else(|| Error::damaged(self.path.join(FORMAT_FILE), "not a format number"))
    }
}

/// Refuses a directory that holds something else, before a file is put into it.
fn refuse_foreign(path: &Path, expected: &[OsString]) -> Result<(), Error> {
    let mut foreign = Vec::new();
    for file in std::fs::read_dir(path).map_err(Error::io("list", path))? {
        let name = file.map_err(Error::io("list", path))?.file_name();
        match name.to_str() {
            Some(FORMAT_FILE) => return Ok(()),
            // What a first start may have left, and what a fresh volume has.
            Some(LOCK_FILE | "FORMAT.new" | LOST_AND_FOUND) => {}
            _ if expected.contains(&name) => {}
            _ => foreign.push(name),
        }
    }
    let Some(example) = foreign.into_iter().min() else {
        return Ok(());
    };
    let path = path.to_owned();
    Err(match path.join(RESTORING_DIR).exists() {
        true => Error::UnfinishedRestore { path },
        false => Error::NotADataDirectory { path, example },
    })
}

/// The process that uses the data directory `path` now, if any. Takes a free lock for an instant, so a node that starts in that instant is
/// refused: do not ask in a loop while nodes start.
pub fn holder(path: &Path) -> Option<u32> {
    let mut file = File::open(path.join(LOCK_FILE)).ok()?;
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Err(Errno::WOULDBLOCK) => read_holder(&mut file),
        _ => None,
    }
}

fn read_holder(file: &mut File) -> Option<u32> {
    let mut holder = String::new();
    file.read_to_string(&mut holder).ok()?;
    holder.trim().parse().ok()
}

fn lock(dir: &Path) -> Result<File, Error> {
    let path = dir.join(LOCK_FILE);
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(Error::io("open", &path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(Errno::WOULDBLOCK) => {
            return Err(Error::InUse {
                path: dir.to_owned(),
                // Only for the message: whatever it says, the directory is in use.
                pid: read_holder(&mut file),
            });
        }
        Err(errno) => return Err(Error::io("lock", &path)(errno.into())),
    }
    // In place, and cut afterwards: that takes no room on a full disk.
    let holder = format!("{}\n", std::process::id());
    file.write_all_at(holder.as_bytes(), 0)
        .and_then(|()| file.set_len(holder.len() as u64))
        .map_err(Error::io("write", &path))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_directory_opens_once_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), 1).unwrap();
        let second = DataDir::open(dir.path(), 1).unwrap_err();
        assert!(matches!(second, Error::InUse { pid: Some(pid), .. } if pid == std::process::id()));
        assert_eq!(holder(dir.path()), Some(std::process::id()));
        drop(first);
        assert_eq!(holder(dir.path()), None);
        DataDir::open(dir.path(), 1).unwrap();
    }

    #[test]
    fn a_newer_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), 1).unwrap());
        std::fs::write(dir.path().join(FORMAT_FILE), "2\n").unwrap();
        let error = DataDir::open(dir.path(), 1).unwrap_err();
        assert!(matches!(
            error,
            Error::NewerFormat {
                found: 2,
                known: 1,
                ..
            }
        ));
        let newer = DataDir::open(dir.path(), 2).unwrap();
        assert_eq!(newer.format().unwrap(), 2);
        newer.set_format(1).unwrap();
        drop(newer);
        DataDir::open(dir.path(), 1).unwrap();
        std::fs::write(dir.path().join(FORMAT_FILE), "x").unwrap();
        assert!(matches!(
            DataDir::open(dir.path(), 1).unwrap_err(),
            Error::Damaged { .. }
        ));
    }

    #[test]
    fn a_foreign_directory_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("thesis.txt"), "x").unwrap();
        let error = DataDir::open(dir.path(), 1).unwrap_err();
        assert!(matches!(error, Error::NotADataDirectory { .. }));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    /// Releases that know no reserve leave it alone.
    #[test]
    fn the_reserve_is_given_away_once() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), 1).unwrap();
        data.keep_reserve();
        let reserve = dir.path().join(RESERVE_FILE);
        assert_eq!(reserve.metadata().unwrap().len(), u64::from(RESERVE_BYTES));
        assert!(data.give_reserve() && !data.give_reserve());
        data.keep_reserve();
        drop(data);
        DataDir::open(dir.path(), 1).unwrap();
        assert!(reserve.exists());
    }

    #[test]
    fn a_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let dir = DataDir::open(dir.path(), 1).unwrap();
        assert_eq!(dir.read_file("node").unwrap(), None);
        dir.write_file("node", b"one").unwrap();
        dir.write_file("node", b"two").unwrap();
        assert_eq!(dir.read_file("node").unwrap().unwrap(), b"two");
    }
}
