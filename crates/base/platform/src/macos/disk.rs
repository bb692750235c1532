//! Disk space, syncs and the page cache.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, fsync, getpath, statfs};
use rustix::io::Errno;

/// The errors of `fcntl` for a command that the file system lacks. Unlike on Linux, the first two
/// are different numbers.
const UNSUPPORTED: [Errno; 4] = [Errno::NOTSUP, Errno::OPNOTSUPP, Errno::INVAL, Errno::NOTTY];

/// Reserves space for a new file with `F_PREALLOCATE`, and extends it to `bytes`.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), 0, bytes) {
        Err(error) if UNSUPPORTED.contains(&error) => file.set_len(bytes),
        result => Ok(result?),
    }
}

/// Always false. APFS copies on write, so space after the end of a file guarantees no write.
pub const fn can_reserve(_file: &File) -> bool {
    false
}

/// Always fails: see [`can_reserve`].
pub fn reserve(_file: &File, _end: u64, _bytes: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Whether the directory is on APFS or ZFS.
pub fn copies_on_write(dir: &Path) -> io::Result<bool> {
    let name = statfs(dir)?.f_fstypename.map(i8::cast_unsigned);
    Ok(name.starts_with(b"apfs\0") || name.starts_with(b"zfs\0"))
}

/// Each sync flushes the drive's whole cache, however little was written. Many small ones would
/// delay other syncs more than a few large ones.
pub const fn bytes_per_sync(_preferred: u32) -> u32 {
    8 << 20
}

/// Falls back to `fsync` on a volume without `F_FULLFSYNC`, such as an SMB share.
pub fn sync_on_any_volume(file: &File) -> io::Result<()> {
    file.sync_all()
        .or_else(|error| match Errno::from_io_error(&error) {
            Some(errno) if UNSUPPORTED.contains(&errno) => Ok(fsync(file)?),
            _ => Err(error),
        })
}

/// Uses `fsync`, which leaves the drive's cache alone.
pub(crate) fn write_back(file: &File) -> io::Result<()> {
    Ok(fsync(file)?)
}

/// Does nothing, because macOS has no `posix_fadvise`. The verification of a history file may
/// therefore read from the page cache, and miss damage on the disk.
pub const fn evict(_file: &File) {}

/// Uses `F_GETPATH`.
pub(crate) fn current_path(file: &File) -> io::Result<PathBuf> {
    Ok(OsString::from_vec(getpath(file)?.into_bytes()).into())
}
