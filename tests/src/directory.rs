//! Temporary directories for the data of nodes.

use tempfile::TempDir;

use crate::platform::MEMORY_DIRECTORY;

const FREE_BYTES_MIN: u64 = 6 << 30;

/// A directory that is deleted with the value. It is in memory if there is plenty and `TMPDIR` is not set.
///
/// Each node writes and syncs about 50 MiB when it starts, which stalls the other nodes on its disk. A killed process loses no written data on
/// either kind of file system.
pub fn scratch_dir() -> TempDir {
    if std::env::var_os("TMPDIR").is_none()
        && let Some(memory) = MEMORY_DIRECTORY
        && rustix::fs::statvfs(memory).is_ok_and(|it| it.f_bavail * it.f_frsize >= FREE_BYTES_MIN)
        && let Ok(directory) = TempDir::with_prefix_in("magpie-test-", memory)
    {
        return directory;
    }
    TempDir::new().unwrap()
}
