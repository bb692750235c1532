//! The binary, the name, the priority and the limits of this process.

use std::path::PathBuf;

use super::sysctl;

/// `OPEN_MAX` of the system's headers.
const OPEN_MAX: u64 = 10_240;

/// The path from which the process was started. A file that was replaced cannot be started again.
pub fn running_binary() -> PathBuf {
    std::env::current_exe().unwrap_or_default()
}

/// Does nothing, because a restart keeps the name.
pub const fn restore_name() {}

/// Lowers the calling thread's quality of service. `nice` would slow the whole process.
pub fn lower_thread_priority() {
    // SAFETY: The call takes no pointers. If it fails, the thread keeps its priority.
    unsafe { libc::pthread_set_qos_class_self_np(libc::qos_class_t::QOS_CLASS_UTILITY, 0) };
}

/// The hard limit is usually unlimited. Depending on its version, the kernel refuses a soft limit
/// above this cap, or accepts it without effect.
pub(crate) fn open_files_cap() -> Option<u64> {
    Some(sysctl::number(c"kern.maxfilesperproc").unwrap_or(OPEN_MAX))
}
