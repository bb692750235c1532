//! The resource usage of processes, from libproc.

use std::mem::MaybeUninit;
use std::time::Duration;
use std::{fs, io};

use super::{memory, sysctl};
use crate::Usage;

/// The CPU time and the resident bytes of this process.
pub fn own() -> Option<(Duration, u64)> {
    let usage = of(std::process::id()).ok()?;
    Some((usage.cpu, usage.resident_bytes))
}

/// The usage of a process that this user may inspect.
pub fn of(pid: u32) -> io::Result<Usage> {
    let pid = i32::try_from(pid).map_err(io::Error::other)?;
    let mut info = MaybeUninit::<libc::rusage_info_v2>::zeroed();
    // SAFETY: Despite its declared type, the last argument is the address of the flavor's struct.
    if unsafe { libc::proc_pid_rusage(pid, libc::RUSAGE_INFO_V2, info.as_mut_ptr().cast()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: The struct has only integers, and was zeroed.
    let info = unsafe { info.assume_init() };
    // These are ticks of the hardware's time base, which are nanoseconds only on Intel.
    let ticks = info.ri_user_time + info.ri_system_time;
    let ticks_per_s = sysctl::number(c"hw.tbfrequency")?;
    Ok(Usage {
        cpu: Duration::try_from_secs_f64(ticks as f64 / ticks_per_s as f64)
            .map_err(io::Error::other)?,
        resident_bytes: info.ri_resident_size,
        disk_bytes: info.ri_diskio_byteswritten,
    })
}

/// The number of this process's file descriptors.
pub fn open_files() -> Option<usize> {
    Some(fs::read_dir("/dev/fd").ok()?.count())
}

/// The host's memory.
pub fn memory_limit_bytes() -> Option<u64> {
    memory::machine_bytes()
}
