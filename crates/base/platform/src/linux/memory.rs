//! The memory that this process may use, and the memory that it uses, from `/proc` and from
//! cgroups of version 1 and 2.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::param::page_size;

use crate::MemoryUse;

/// Version 1 has no word for "no limit", and shows a number near 2^63.
const UNLIMITED_FROM: u64 = 1 << 62;

/// The memory of the machine.
#[must_use]
pub fn machine_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    field(&text, "MemTotal:")?.checked_mul(1024)
}

/// The lowest limit of the process's cgroup and its ancestors, if any has one.
#[must_use]
pub fn cgroup_limit_bytes() -> Option<u64> {
    Some(Cgroup::tightest(Path::new("/"))?.limit_bytes)
}

/// Measures the memory that the kernel cannot reclaim, so not the page cache. It keeps its files
/// open: a measurement takes microseconds, and works when no file descriptor is left.
#[derive(Debug)]
pub struct Meter(Source);

#[derive(Debug)]
enum Source {
    Process { statm: File },
    Version1 { stat: File, kernel: Vec<File> },
    Version2 { stat: File },
}

impl Meter {
    /// Measures the cgroup that has the lowest limit, if `limit_bytes` is more than half of that
    /// limit. A larger cgroup belongs to other programs too, so only the process is measured.
    #[must_use]
    pub fn open(limit_bytes: u64) -> Option<Self> {
        Self::open_in(Path::new("/"), limit_bytes)
    }

    fn open_in(root: &Path, limit_bytes: u64) -> Option<Self> {
        let cgroup = Cgroup::tightest(root).filter(|it| it.limit_bytes / 2 < limit_bytes);
        let source = cgroup.and_then(|it| it.open()).or_else(|| {
            let statm = File::open(root.join("proc/self/statm")).ok()?;
            Some(Source::Process { statm })
        });
        source.map(Self)
    }

    /// The memory in use now.
    #[must_use]
    pub fn measure(&self) -> Option<MemoryUse> {
        let mut buffer = [0; 8192];
        let sum = |text: &str, names: &[&str]| -> u64 {
            names.iter().filter_map(|name| field(text, name)).sum()
        };
        match &self.0 {
            Source::Process { statm } => {
                let mut fields = read(statm, &mut buffer)?.split(' ').skip(1);
                let mut pages = || fields.next()?.parse::<u64>().ok();
                let (resident, of_files) = (pages()?, pages()?);
                Some(MemoryUse {
                    process_bytes: resident.saturating_sub(of_files) * page_size() as u64,
                    kernel_bytes: 0,
                })
            }
            Source::Version1 { stat, kernel } => {
                let stat = read(stat, &mut buffer)?;
                let process_bytes = field(stat, "total_rss")? + sum(stat, &["total_shmem"]);
                let number = |file| read(file, &mut buffer)?.trim().parse::<u64>().ok();
                Some(MemoryUse {
                    process_bytes,
                    kernel_bytes: kernel.iter().filter_map(number).sum(),
                })
            }
            Source::Version2 { stat } => {
                let stat = read(stat, &mut buffer)?;
                // Linux has the sum `kernel` only from 5.18 on, and it includes reclaimable caches.
                let kernel = [
                    "sock",
                    "slab_unreclaimable",
                    "kernel_stack",
                    "pagetables",
                    "percpu",
                    "vmalloc",
                ];
                Some(MemoryUse {
                    process_bytes: field(stat, "anon")? + sum(stat, &["shmem"]),
                    kernel_bytes: sum(stat, &kernel),
                })
            }
        }
    }
}

/// A cgroup with a memory limit.
struct Cgroup {
    directory: PathBuf,
    is_version_1: bool,
    limit_bytes: u64,
}

impl Cgroup {
    /// Among equal limits, the outermost cgroup reaches its limit first.
    fn tightest(root: &Path) -> Option<Self> {
        let mut limited = Vec::new();
        let memberships = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
        for line in memberships.lines() {
            let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
                [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
                [_, controllers, group] if controllers.split(',').any(|it| it == "memory") => {
                    ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group)
                }
                _ => continue,
            };
            // In a container, the mount may be the cgroup itself. That is the last ancestor.
            for group in Path::new(group.trim_start_matches('/')).ancestors() {
                let directory = root.join(mount).join(group);
                let limit = fs::read_to_string(directory.join(file)).unwrap_or_default();
                if let Ok(limit_bytes @ ..UNLIMITED_FROM) = limit.trim().parse() {
                    limited.push(Self {
                        directory,
                        is_version_1: file != "memory.max",
                        limit_bytes,
                    });
                }
            }
        }
        limited.into_iter().rev().min_by_key(|it| it.limit_bytes)
    }

    fn open(&self) -> Option<Source> {
        let open = |name| File::open(self.directory.join(name)).ok();
        let stat = open("memory.stat")?;
        if !self.is_version_1 {
            return Some(Source::Version2 { stat });
        }
        let kernel = [
            "memory.kmem.usage_in_bytes",
            "memory.kmem.tcp.usage_in_bytes",
        ];
        let kernel = kernel.into_iter().filter_map(open).collect();
        Some(Source::Version1 { stat, kernel })
    }
}

fn read<'a>(file: &File, buffer: &'a mut [u8]) -> Option<&'a str> {
    let length = file.read_at(buffer, 0).ok()?;
    str::from_utf8(&buffer[..length]).ok()
}

/// The number after `name`, in the line that begins with that word.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let rest = line.strip_prefix(name)?.strip_prefix(' ')?;
        rest.split_whitespace().next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    /// A root directory with these memberships, and these files below the mount of the cgroups.
    fn root(memberships: &str, files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("proc/self/cgroup", memberships);
        write("proc/self/statm", "900 30 10 5 0 400 0\n");
        for (path, text) in files {
            write(&format!("sys/fs/cgroup/{path}"), text);
        }
        root
    }

    #[test]
    fn the_lowest_memory_limit_applies() {
        let check = |memberships, files: &[_], expected| {
            let found = Cgroup::tightest(root(memberships, files).path());
            assert_eq!(found.map(|it| it.limit_bytes), expected, "{files:?}");
        };
        check("0::/\n", &[("memory.max", "max\n")], None);
        check("0::/\n", &[("memory.max", "4096\n")], Some(4096));
        let nested = [("a/b/memory.max", "4096\n"), ("a/memory.max", "2048\n")];
        check("0::/a/b\n", &nested, Some(2048));
        let v1 = "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/\n";
        let limit = "memory/memory.limit_in_bytes";
        check(v1, &[(limit, "1024\n")], Some(1024));
        check(v1, &[(limit, "9223372036854771712\n")], None);
    }

    #[test]
    fn a_cgroup_counts_with_its_kernel_memory_and_without_its_page_cache() {
        let measure = |root: &tempfile::TempDir, limit_bytes| {
            let used = Meter::open_in(root.path(), limit_bytes).unwrap().measure();
            used.map(|it| (it.process_bytes, it.kernel_bytes))
        };
        let stat = "anon_thp 7\nanon 100\nfile 5000\nkernel 900\nsock 20\nshmem 1\n\
                    slab_reclaimable 800\nslab_unreclaimable 3\n";
        let files = [("a/memory.max", "8000\n"), ("a/memory.stat", stat)];
        let v2 = root("0::/a/b\n", &files);
        assert_eq!(measure(&v2, 8000), Some((101, 23)));
        assert_eq!(measure(&v2, 4000), Some((20 * page_size() as u64, 0)));

        let stat = "rss 9\ntotal_cache 5000\ntotal_rss_huge 7\ntotal_rss 100\ntotal_shmem 1\n";
        let files = [
            ("memory/memory.limit_in_bytes", "8000\n"),
            ("memory/memory.stat", stat),
            ("memory/memory.kmem.usage_in_bytes", "3\n"),
            ("memory/memory.kmem.tcp.usage_in_bytes", "20\n"),
        ];
        let v1 = root("4:memory:/docker/1\n", &files);
        assert_eq!(measure(&v1, 7000), Some((101, 23)));
    }
}
