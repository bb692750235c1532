//! The CPU, memory and disk usage of this node, with the limits that its host or container sets.

use std::path::PathBuf;
use std::time::Instant;

use magpie_platform::usage;
use serde::{Deserialize, Serialize};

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
        let (cpu, memory_bytes) = usage::own().unzip();
        let now = cpu.map(|cpu| (Instant::now(), cpu.as_secs_f64()));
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
            memory_limit_bytes: usage::memory_limit_bytes(),
            disk_free_bytes,
            disk_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn cpu_usage_is_known_from_the_second_measurement() {
        let mut meter = Meter::new(std::env::temp_dir());
        assert_eq!(meter.measure().cpu_cores_used, None);
        let before = usage::own().unwrap().0;
        while usage::own().unwrap().0 <= before {}
        let measured = meter.measure();
        assert!(measured.cpu_cores_used.unwrap() > 0.0);
        assert!(measured.memory_bytes.unwrap() < measured.memory_limit_bytes.unwrap());
        assert!(measured.disk_free_bytes.unwrap() <= measured.disk_bytes.unwrap());
    }
}
