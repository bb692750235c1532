//! A machine's disk: real files, and a record of what a power loss would do to them.
//!
//! A power loss undoes any of the sectors that were overwritten since a file's last sync, cuts what was appended since, and may return a
//! directory to the files that it had at its last sync. Directories themselves are durable at once. So is everything that sled has written: it
//! loses only its buffers, and the suites with real power loss cover the rest.

use std::collections::btree_map::{BTreeMap, Entry};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::{below_home, interpose, lock, now, random, threads};
use crate::plan::Plan;
use crate::story::count;

/// The size of every disk.
pub(super) const BYTES: u64 = 100 << 30;
const SECTOR_BYTES: u64 = 512;

pub(crate) struct Disk {
    pub(crate) root: PathBuf,
    pub(super) has_fallocate: bool,
    sync_max_ms: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By inode.
    files: BTreeMap<u64, Tracked>,
    /// The files of each directory at its last sync, with their inodes.
    directories: BTreeMap<PathBuf, BTreeMap<OsString, u64>>,
    /// Numbers the syncs of directories as they begin.
    directory_syncs: u64,
    /// The highest number of each directory's completed syncs.
    last_syncs: BTreeMap<PathBuf, u64>,
    /// No sync returns before this time.
    stalled_until: Duration,
    /// Each sync that begins before `slow_until` takes this much longer.
    slow_by: Duration,
    slow_until: Duration,
    /// The process dies in the sync at which this reaches zero.
    syncs_to_live: Option<u32>,
    /// While the disk is nearly full, the bytes that the node's files can take.
    capacity: Option<u64>,
}

struct Tracked {
    /// Keeps the content after an unlink, and the inode from being used again.
    file: File,
    synced_bytes: u64,
    /// The offset and earlier content of each write since the last sync.
    overwritten: Vec<(u64, Vec<u8>)>,
}

impl Disk {
    pub(crate) fn new(root: PathBuf, plan: &Plan) -> Arc<Self> {
        Arc::new(Self {
            root,
            has_fallocate: plan.has_fallocate,
            sync_max_ms: plan.sync_max_ms,
            state: Mutex::default(),
        })
    }

    /// Fills the disk with the files of others, or removes those.
    pub(crate) fn leave_free(&self, bytes: Option<u64>) {
        lock(&self.state).capacity = bytes.map(|it| it + self.used_bytes());
    }

    pub(super) fn free_bytes(&self) -> u64 {
        let capacity = lock(&self.state).capacity;
        capacity.map_or(BYTES, |it| it.saturating_sub(self.used_bytes()))
    }

    /// Whether `count` bytes fit at an offset, or else at the end. A file's blocks count as being at its start.
    pub(super) fn has_room(&self, file: &File, offset: Option<u64>, count: u64) -> bool {
        if lock(&self.state).capacity.is_none() {
            return true;
        }
        let Some(found) = file.metadata().ok().filter(fs::Metadata::is_file) else {
            return true;
        };
        let end = offset.unwrap_or(found.len()) + count;
        let has_room = end <= found.blocks() * SECTOR_BYTES + self.free_bytes();
        if !has_room {
            crate::story::count("disk: no space for a write");
        }
        has_room
    }

    pub(crate) fn stall(&self, time: Duration) {
        lock(&self.state).stalled_until = now() + time;
    }

    pub(crate) fn slow_down(&self, by: Duration, time: Duration) {
        let mut state = lock(&self.state);
        state.slow_by = by;
        state.slow_until = now() + time;
    }

    /// Kills the process during one of its next syncs, which is where a crash does most harm.
    pub(crate) fn kill_in_sync(&self, after: Option<u32>) {
        lock(&self.state).syncs_to_live = after;
    }

    pub(super) fn before_write(&self, file: &File, offset: u64, count: usize) {
        let Some(path) = self.modelled_path(file) else {
            return;
        };
        let mut state = lock(&self.state);
        let tracked = state.track(&path).expect("an open file");
        let mut earlier = vec![0; count];
        tracked.file.read_at(&mut earlier, offset).expect("a read");
        tracked.overwritten.push((offset, earlier));
    }

    /// Takes some time, and then makes durable what was written before the call.
    pub(super) fn sync(&self, file: &File) {
        let path = self.modelled_path(file);
        let mut state = lock(&self.state);
        let note = path.map(|path| state.begin_sync(path).expect("an open file"));
        state.syncs_to_live = state.syncs_to_live.map(|it| it.saturating_sub(1));
        let is_fatal = state.syncs_to_live.take_if(|it| *it == 0).is_some();
        let mut stall = state.stalled_until.saturating_sub(now());
        if now() < state.slow_until {
            stall += state.slow_by;
        }
        drop(state);
        if is_fatal {
            count("fault: death during a sync");
            threads::die();
        }
        let latency = Duration::from_millis(
            random()
                .u64(..2 * self.sync_max_ms + 1)
                .saturating_sub(self.sync_max_ms),
        );
        threads::sleep(stall + latency);
        if let Some(note) = note {
            lock(&self.state).end_sync(note);
        }
    }

    /// The data directory of a node whose volume is not mounted.
    pub(crate) fn unmounted(&self) -> PathBuf {
        self.root.with_extension("unmounted")
    }

    /// Closes the files of a dead process, which releases its locks.
    pub(crate) fn close_files(&self) -> io::Result<()> {
        let (null, state) = (File::open("/dev/null")?, lock(&self.state));
        let ours: Vec<_> = state.files.values().map(|it| it.file.as_raw_fd()).collect();
        for entry in fs::read_dir("/proc/self/fd")? {
            let entry = entry?;
            let descriptor = entry.file_name().to_string_lossy().parse();
            let descriptor = descriptor.map_err(io::Error::other)?;
            let is_here = path_of(descriptor)
                .is_some_and(|it| it.starts_with(&self.root) || it.starts_with(self.unmounted()));
            if is_here && !ours.contains(&descriptor) {
                interpose::revoke(descriptor, &null);
            }
        }
        Ok(())
    }

    /// Loses or tears what was not synced. All that remains is durable.
    pub(crate) fn lose_power(&self) -> io::Result<()> {
        let mut state = lock(&self.state);
        for directory in self.modelled_directories(&self.root)? {
            let present = state.list(&directory)?;
            let synced = state.directories.remove(&directory).unwrap_or_default();
            let is_reverted = present != synced && random().bool();
            for inode in if is_reverted { &synced } else { &present }.values() {
                state.files.get_mut(inode).expect("tracked").tear()?;
            }
            if is_reverted {
                count("disk: a directory reverted");
                state.revert(&directory, &present, &synced)?;
            }
            state.make_durable(directory)?;
        }
        Ok(())
    }

    /// Durably removes, truncates or alters each file of a directory. Returns whether it had any.
    pub(crate) fn damage(&self, directory: &str) -> io::Result<bool> {
        let mut files = self.files();
        files.retain(|it| it.starts_with(directory));
        files.sort();
        for path in files.iter().map(|it| self.root.join(it)) {
            count("disk: a file is damaged");
            let file = File::options().write(true).open(&path)?;
            let offset = random().u64(..file.metadata()?.len().max(1));
            let kind = random().u8(..3);
            match kind {
                0 => file.write_all_at(b"?", offset)?,
                1 => file.set_len(offset)?,
                _ => {
                    let mut state = lock(&self.state);
                    let listing = state.directories.get_mut(&self.root.join(directory));
                    listing
                        .zip(path.file_name())
                        .map(|(it, name)| it.remove(name));
                    fs::remove_file(&path)?;
                }
            }
        }
        Ok(!files.is_empty())
    }

    /// Replaces the disk with an empty one.
    pub(crate) fn wipe(&self) -> io::Result<()> {
        *lock(&self.state) = State::default();
        fs::create_dir_all(&self.root).and_then(|()| fs::remove_dir_all(&self.root))
    }

    /// Copies all files at one instant.
    pub(crate) fn take_snapshot(&self) -> io::Result<()> {
        let snapshot = self.root.with_extension("snapshot");
        fs::create_dir_all(&snapshot).and_then(|()| fs::remove_dir_all(&snapshot))?;
        copy_directory(&self.root, &snapshot)
    }

    /// Durably returns to the snapshot.
    pub(crate) fn roll_back(&self) -> io::Result<()> {
        self.wipe()?;
        fs::rename(self.root.with_extension("snapshot"), &self.root)?;
        let mut state = lock(&self.state);
        let directories = self.modelled_directories(&self.root)?;
        directories
            .into_iter()
            .try_for_each(|it| state.make_durable(it))
    }

    /// Moves the data directory away.
    pub(crate) fn set_aside(&self, to: &Path) -> io::Result<()> {
        *lock(&self.state) = State::default();
        fs::rename(&self.root, to)
    }

    /// The paths of all files, below the root.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let (mut found, mut unread) = (Vec::new(), vec![self.root.clone()]);
        while let Some(path) = unread.pop() {
            match fs::read_dir(&path) {
                Ok(entries) => unread.extend(entries.flatten().map(|it| it.path())),
                Err(_) => found.extend(path.strip_prefix(&self.root).map(PathBuf::from)),
            }
        }
        found
    }

    fn used_bytes(&self) -> u64 {
        let files = self
            .files()
            .into_iter()
            .flat_map(|it| fs::metadata(self.root.join(it)));
        files.map(|it| it.blocks() * SECTOR_BYTES).sum()
    }

    /// The file's path, unless it is deleted or sled's.
    fn modelled_path(&self, file: &File) -> Option<PathBuf> {
        let path = path_of(file.as_raw_fd())?;
        (self.is_modelled(&path) && path.exists()).then_some(path)
    }

    fn is_modelled(&self, path: &Path) -> bool {
        let inside = path.strip_prefix(&self.root);
        inside.is_ok_and(|it| !it.to_string_lossy().starts_with("db"))
    }

    fn modelled_directories(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        if dir.is_dir() && self.is_modelled(dir) {
            found.push(dir.to_owned());
            for entry in fs::read_dir(dir)? {
                found.extend(self.modelled_directories(&entry?.path())?);
            }
        }
        found.sort();
        Ok(found)
    }
}

/// The path of an open file, if it is in the run's directory.
fn path_of(descriptor: RawFd) -> Option<PathBuf> {
    below_home(&fs::read_link(format!("/proc/self/fd/{descriptor}")).ok()?)
}

/// The state that a running sync will make durable.
enum Sync {
    File {
        inode: u64,
        bytes: u64,
        writes: usize,
    },
    Directory(PathBuf, BTreeMap<OsString, u64>, u64),
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &copy)?;
        } else {
            fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}

impl State {
    fn make_durable(&mut self, directory: PathBuf) -> io::Result<()> {
        let listing = self.list(&directory)?;
        for inode in listing.values() {
            let tracked = self.files.get_mut(inode).expect("tracked");
            tracked.synced_bytes = tracked.file.metadata()?.len();
        }
        self.directories.insert(directory, listing);
        Ok(())
    }

    fn track(&mut self, path: &Path) -> io::Result<&mut Tracked> {
        Ok(match self.files.entry(fs::metadata(path)?.ino()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Tracked {
                file: File::options().read(true).write(true).open(path)?,
                synced_bytes: 0,
                overwritten: Vec::new(),
            }),
        })
    }

    fn list(&mut self, directory: &Path) -> io::Result<BTreeMap<OsString, u64>> {
        let mut listing = BTreeMap::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                let inode = self.track(&entry.path())?.file.metadata()?.ino();
                listing.insert(entry.file_name(), inode);
            }
        }
        Ok(listing)
    }

    fn begin_sync(&mut self, path: PathBuf) -> io::Result<Sync> {
        if path.is_dir() {
            let listing = self.list(&path)?;
            self.directory_syncs += 1;
            return Ok(Sync::Directory(path, listing, self.directory_syncs));
        }
        let tracked = self.track(&path)?;
        let metadata = tracked.file.metadata()?;
        Ok(Sync::File {
            inode: metadata.ino(),
            bytes: metadata.len(),
            writes: tracked.overwritten.len(),
        })
    }

    fn end_sync(&mut self, sync: Sync) {
        match sync {
            Sync::File {
                inode,
                bytes,
                writes,
            } => {
                if let Some(it) = self.files.get_mut(&inode) {
                    it.synced_bytes = bytes;
                    it.overwritten.drain(..writes.min(it.overwritten.len()));
                }
            }
            Sync::Directory(path, mut listing, number) => {
                // A later sync of the directory may have ended first.
                let last = self.last_syncs.entry(path.clone()).or_default();
                if *last > number {
                    return;
                }
                *last = number;
                listing.retain(|_, inode| self.files.contains_key(inode));
                let earlier = self.directories.insert(path, listing).unwrap_or_default();
                for inode in earlier.values() {
                    let is_listed = self.directories.values().flatten().any(|it| it.1 == inode);
                    let is_deleted =
                        |it: &Tracked| it.file.metadata().is_ok_and(|it| it.nlink() == 0);
                    if !is_listed && self.files.get(inode).is_some_and(is_deleted) {
                        self.files.remove(inode);
                    }
                }
            }
        }
    }

    fn revert(
        &self,
        directory: &Path,
        present: &BTreeMap<OsString, u64>,
        synced: &BTreeMap<OsString, u64>,
    ) -> io::Result<()> {
        for (name, inode) in present {
            if synced.get(name) != Some(inode) {
                fs::remove_file(directory.join(name))?;
            }
        }
        for (name, inode) in synced {
            if present.get(name) != Some(inode) {
                let mut content = &self.files[inode].file;
                content.rewind()?;
                io::copy(&mut content, &mut File::create(directory.join(name))?)?;
            }
        }
        Ok(())
    }
}

impl Tracked {
    fn tear(&mut self) -> io::Result<()> {
        let bytes = self.file.metadata()?.len();
        // All sectors are lost, none, or each by chance.
        let lost_in_two = random().u32(..=2);
        for (offset, earlier) in self.overwritten.drain(..).rev() {
            count("disk: an unsynced write at a power loss");
            let (mut at, end) = (offset, offset + earlier.len() as u64);
            while at < end {
                let next = (at + 1).next_multiple_of(SECTOR_BYTES).min(end);
                if random().u32(..2) < lost_in_two {
                    let sector = &earlier[(at - offset) as usize..(next - offset) as usize];
                    self.file.write_all_at(sector, at)?;
                }
                at = next;
            }
        }
        let kept = random().u64(self.synced_bytes.min(bytes)..=bytes);
        self.file.set_len(kept)
    }
}
