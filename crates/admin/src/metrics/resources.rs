//! The CPU, memory and disk usage of this node, with the limits that its host or container sets.

use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::process::read_stat;

/// One measurement.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Resources {
    /// The CPU usage of the process over the last five seconds; 1.0 is one fully used core.
    cpu_cores_used: Option<f64>,
    /// The cores that the process may use.
    cpu_cores: Option<usize>,
    /// The resident memory of the process.
    memory_bytes: Option<u64>,
    /// The memory limit of its container or service, or else the memory of the host.
    memory_limit_bytes: Option<u64>,
    /// The free space on the file system of the data directory.
    disk_free_bytes: Option<u64>,
    /// The size of that file system, without the space that is reserved for root.
    disk_bytes: Option<u64>,
}

/// Measures [`Resources`]. The CPU usage is the average since the previous measurement.
pub(crate) struct Meter {
    data_dir: PathBuf,
    /// The time of the previous measurement, and the CPU seconds until then.
    previous: Option<(Instant, f64)>,
}

impl Meter {
    pub(crate) const fn new(data_dir: PathBuf) -> Self {
        Self {
            data_dir,
            previous: None,
        }
    }

    /// Blocks for as long as the disk does.
    pub(crate) fn measure(&mut self) -> Resources {
        let (cpu_s, memory_bytes) = read_stat().unzip();
        let now = cpu_s.map(|cpu_s| (Instant::now(), cpu_s));
        let between = std::mem::replace(&mut self.previous, now).zip(now);
        let disk = rustix::fs::statvfs(&self.data_dir).ok();
        let disk = disk.map(|disk| {
            let used = disk.f_blocks.saturating_sub(disk.f_bfree);
            let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
            (
                bytes(disk.f_bavail),
                bytes(used.saturating_add(disk.f_bavail)),
            )
        });
        let (disk_free_bytes, disk_bytes) = disk.unzip();
        Resources {
            cpu_cores_used: between.map(|((then, then_s), (now, now_s))| {
                (now_s - then_s) / (now - then).as_secs_f64()
            }),
            cpu_cores: std::thread::available_parallelism().ok().map(usize::from),
            memory_bytes,
            memory_limit_bytes: memory_limit_bytes(Path::new("/")),
            disk_free_bytes,
            disk_bytes,
        }
    }
}

/// The lowest of the host's memory and the limits of the process's cgroup and its ancestors.
fn memory_limit_bytes(root: &Path) -> Option<u64> {
    let read = |path: PathBuf| std::fs::read_to_string(path).unwrap_or_default();
    let host = read(root.join("proc/meminfo")).lines().find_map(|line| {
        let kib = line.strip_prefix("MemTotal:")?.strip_suffix("kB")?;
        kib.trim().parse::<u64>().ok()?.checked_mul(1024)
    });
    let mut limits = Vec::from_iter(host);
    for line in read(root.join("proc/self/cgroup")).lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        // In a container, the mount may be the cgroup itself. That is the last ancestor.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = read(root.join(mount).join(group).join(file));
            limits.extend(limit.trim().parse::<u64>().ok());
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn check(cgroup: &str, limits: &[(&str, &str)], expected: u64) {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("proc/meminfo", "MemTotal:       8 kB\nMemFree:   1 kB\n");
        write("proc/self/cgroup", cgroup);
        for (path, limit) in limits {
            write(&format!("sys/fs/cgroup/{path}"), limit);
        }
        assert_eq!(memory_limit_bytes(root.path()), Some(expected), "{cgroup}");
    }

    #[test]
    fn the_lowest_memory_limit_applies() {
        check("0::/\n", &[("memory.max", "max\n")], 8192);
        check("0::/\n", &[("memory.max", "4096\n")], 4096);
        let nested = [("a/b/memory.max", "max\n"), ("a/memory.max", "2048\n")];
        check("0::/a/b\n", &nested, 2048);
        let v1 = "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n";
        check(v1, &[("memory/memory.limit_in_bytes", "1024\n")], 1024);
        let unlimited = [("memory/memory.limit_in_bytes", "9223372036854771712\n")];
        check(v1, &unlimited, 8192);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn cpu_usage_is_known_from_the_second_measurement() {
        let mut meter = Meter::new(std::env::temp_dir());
        assert_eq!(meter.measure().cpu_cores_used, None);
        let before_s = read_stat().unwrap().0;
        while read_stat().unwrap().0 <= before_s {}
        let measured = meter.measure();
        assert!(measured.cpu_cores_used.unwrap() > 0.0);
        assert!(measured.memory_bytes.unwrap() < measured.memory_limit_bytes.unwrap());
        assert!(measured.disk_free_bytes.unwrap() <= measured.disk_bytes.unwrap());
    }
}
