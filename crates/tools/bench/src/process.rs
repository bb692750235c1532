//! The resource usage of the servers' processes.

use anyhow::Context;
pub(super) use magpie_platform::Usage;

/// Reads the usage of a process.
///
/// # Errors
/// When there is no such process, or this user may not inspect it.
pub(super) fn usage(pid: u32) -> anyhow::Result<Usage> {
    magpie_platform::usage::of(pid)
        .with_context(|| format!("cannot read the usage of process {pid}"))
}

/// Usage of several processes, added up; `None` if there are no processes.
///
/// # Errors
/// As [`usage`].
pub(super) fn usage_of_all(pids: &[u32]) -> anyhow::Result<Option<Usage>> {
    let mut sum = Usage::default();
    for pid in pids {
        let one = usage(*pid)?;
        sum.cpu += one.cpu;
        sum.resident_bytes += one.resident_bytes;
        sum.disk_bytes += one.disk_bytes;
    }
    Ok((!pids.is_empty()).then_some(sum))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn this_process_uses_something() {
        let usage = usage(std::process::id()).unwrap();
        assert!(usage.resident_bytes > 1 << 16);
        assert!(usage_of_all(&[u32::MAX]).is_err());
    }
}
