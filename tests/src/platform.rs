//! The kit's calls that differ between Linux and macOS.
//!
//! A test that needs [`full_device`] or [`forbid_writes`] is ignored on macOS, with that reason.

pub(crate) use system::MEMORY_DIRECTORY;
pub use system::{WITHIN_A_MINUTE, forbid_writes, full_device, processes_with};

#[cfg(target_os = "linux")]
mod system {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};

    pub(crate) const MEMORY_DIRECTORY: Option<&str> = Some("/dev/shm");

    /// In a shell line, the prefix that ends a program after a minute.
    pub const WITHIN_A_MINUTE: &str = "timeout 60";

    /// The path of a device on which every write finds the disk full.
    pub fn full_device() -> &'static str {
        "/dev/full"
    }

    /// Makes a running process's writes to files fail. It must ignore SIGXFSZ.
    pub fn forbid_writes(pid: u32) {
        let nothing = Rlimit {
            current: Some(0),
            maximum: Some(0),
        };
        prlimit(Pid::from_raw(pid.cast_signed()), Resource::Fsize, nothing).unwrap();
    }

    /// The processes whose command line contains `text`.
    pub fn processes_with(text: &str) -> Vec<u32> {
        let entries = std::fs::read_dir("/proc").unwrap();
        let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let has_text = |pid: &u32| {
            let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            line.replace('\0', " ").contains(text)
        };
        pids.filter(has_text).collect()
    }
}

#[cfg(target_os = "macos")]
mod system {
    use std::process::Command;

    pub(crate) const MEMORY_DIRECTORY: Option<&str> = None;

    /// macOS has Perl, but no `timeout`. The alarm survives `exec`.
    pub const WITHIN_A_MINUTE: &str = "perl -e 'alarm 60; exec @ARGV or die $!'";

    /// Fails the test.
    pub fn full_device() -> &'static str {
        panic!("macOS has no /dev/full")
    }

    /// Fails the test.
    pub fn forbid_writes(_pid: u32) {
        panic!("macOS has no prlimit")
    }

    /// The processes whose command line contains `text`.
    pub fn processes_with(text: &str) -> Vec<u32> {
        let arguments = ["-A", "-ww", "-o", "pid=", "-o", "command="];
        let listed = Command::new("ps").args(arguments).output().unwrap();
        assert!(listed.status.success(), "{listed:?}");
        String::from_utf8_lossy(&listed.stdout)
            .lines()
            .filter_map(|line| line.trim_start().split_once(' '))
            .filter(|(_, command)| command.contains(text))
            .map(|(pid, _)| pid.parse().unwrap())
            .collect()
    }
}
