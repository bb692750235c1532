//! The binary, the name, the priority and the limits of this process.

use std::path::{Path, PathBuf};

/// The running binary, even if its file has been replaced or deleted.
const RUNNING_BINARY: &str = "/proc/self/exe";
/// The name that Linux gives a process started through [`RUNNING_BINARY`].
const NAME_AFTER_EXEC: &str = "exe";
const PROCESS_NAME: &str = "/proc/self/comm";

/// A path that starts this binary again, even if its file has been replaced or deleted.
pub fn running_binary() -> PathBuf {
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    program.unwrap_or_else(|| PathBuf::from(RUNNING_BINARY))
}

/// Restores the program's name in `ps` after a restart through [`running_binary`].
pub fn restore_name() {
    let current = std::fs::read_to_string(PROCESS_NAME).unwrap_or_default();
    let own_name = std::env::args_os().next().unwrap_or_default();
    if let Some(name) = Path::new(&own_name).file_name()
        && current.trim_end() == NAME_AFTER_EXEC
    {
        // A wrong name is harmless.
        let _ = std::fs::write(PROCESS_NAME, name.as_encoded_bytes());
    }
}

/// Leaves the calling thread about a tenth of a CPU that another thread also wants.
pub fn lower_thread_priority() {
    // If this is not permitted, the thread merely competes as an equal.
    let _ = rustix::process::nice(10);
}

/// A limit of open files that applies even if the hard limit is higher.
pub(crate) const fn open_files_cap() -> Option<u64> {
    None
}
