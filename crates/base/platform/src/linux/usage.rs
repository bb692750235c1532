//! The resource usage of processes, from `/proc`.

use std::time::Duration;
use std::{fs, io};

use rustix::param::{clock_ticks_per_second, page_size};

use super::memory;
use crate::Usage;

/// The CPU time and the resident bytes of this process.
pub fn own() -> Option<(Duration, u64)> {
    // The simulation hides this path, because the values differ between runs.
    parse_stat(&fs::read_to_string("/proc/self/stat").ok()?)
}

/// The usage of a process that this user may inspect.
pub fn of(pid: u32) -> io::Result<Usage> {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}"));
    let unexpected = || io::Error::other(format!("/proc/{pid} has an unexpected format"));
    Ok(Usage {
        cpu: parse_stat(&read("stat")?).ok_or_else(unexpected)?.0,
        resident_bytes: parse_status(&read("status")?).ok_or_else(unexpected)?,
        disk_bytes: parse_io(&read("io")?).ok_or_else(unexpected)?,
    })
}

/// The number of this process's file descriptors.
pub fn open_files() -> Option<usize> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count())
}

/// The lowest of the host's memory and the limits of the process's cgroup and its ancestors.
pub fn memory_limit_bytes() -> Option<u64> {
    let cgroup = memory::cgroup_limit_bytes();
    memory::machine_bytes().into_iter().chain(cgroup).min()
}

/// Returns the CPU time and the resident bytes.
fn parse_stat(stat: &str) -> Option<(Duration, u64)> {
    // The second field is the name, which may contain spaces and parentheses.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let ticks = field(14)? + field(15)?;
    Some((
        Duration::from_millis(ticks * 1000 / clock_ticks_per_second()),
        field(24)?.saturating_mul(page_size() as u64),
    ))
}

fn parse_status(status: &str) -> Option<u64> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib * 1024)
}

fn parse_io(io: &str) -> Option<u64> {
    let mut lines = io.lines();
    lines
        .find_map(|line| line.strip_prefix("write_bytes: "))?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_with_an_odd_name_is_read() {
        let stat = "42 (a) b (c) S 1 42 42 0 -1 4194560 100 0 0 0 150 50 7 7 20 0 4 0 100 1000 10";
        assert_eq!(
            parse_stat(stat),
            Some((Duration::from_secs(2), 10 * page_size() as u64))
        );
        assert_eq!(parse_status("Name:\ta\nVmRSS:\t  5120 kB\n"), Some(5 << 20));
        assert_eq!(parse_stat("42 (a) S 1"), None);
        assert_eq!(parse_io("wchar: 1\nwrite_bytes: 8192\n"), Some(8192));
    }
}
