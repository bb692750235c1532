//! Disk space, syncs and the page cache.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate, statfs};
use rustix::io::Errno;

/// File systems that copy on write, by the number that Linux gives them: btrfs, ZFS, bcachefs, NILFS.
const COPYING: [u32; 4] = [0x9123_683e, 0x2fc1_2fc1, 0xca45_1a4e, 0x3434];

/// Reserves space for a new file, and extends it to `bytes`. If the file system cannot reserve, a
/// later write finds the disk full.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), 0, bytes) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => file.set_len(bytes),
        result => Ok(result?),
    }
}

/// Whether the file system supports [`reserve`], even if it is full now.
pub fn can_reserve(file: &File) -> bool {
    let end = file.metadata().map_or(0, |found| found.len());
    !matches!(
        fallocate(file, FallocateFlags::KEEP_SIZE, end, 512),
        Err(Errno::OPNOTSUPP | Errno::NOSYS)
    )
}

/// Reserves `bytes` after the file's `end`, without changing its length.
pub fn reserve(file: &File, end: u64, bytes: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::KEEP_SIZE, end, bytes)?)
}

/// Whether overwriting a file in this directory can need free space.
pub fn copies_on_write(dir: &Path) -> io::Result<bool> {
    // The type has another width on each architecture; the numbers have 32 bits.
    #[expect(clippy::cast_possible_truncation, reason = "see above")]
    let kind = statfs(dir)?.f_type as u32;
    Ok(COPYING.contains(&kind))
}

/// How much a background writer should write between two syncs, so that other syncs wait little.
pub const fn bytes_per_sync(preferred: u32) -> u32 {
    preferred
}

/// Passes a file's cached data to the disk, and waits for that. Unlike a sync, this commits no
/// journal, and does not make a FUSE mount of an object store complete its upload.
#[expect(unsafe_code, reason = "rustix does not wrap sync_file_range")]
pub(crate) fn write_back(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: The call takes no pointers, and the descriptor is open.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    match Errno::from_io_error(&error) {
        // Some sandboxes lack the call.
        Some(Errno::NOSYS | Errno::OPNOTSUPP | Errno::PERM) => Ok(()),
        // A later sync would not report this error again.
        _ => Err(error),
    }
}

/// Syncs a file or a directory that may be on a network share.
pub fn sync_on_any_volume(file: &File) -> io::Result<()> {
    file.sync_all()
}

/// Drops a file from the page cache, where that is possible.
pub fn evict(file: &File) {
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}

/// The path that an open file has now, after any renames.
pub(crate) fn current_path(file: &File) -> io::Result<PathBuf> {
    std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}
