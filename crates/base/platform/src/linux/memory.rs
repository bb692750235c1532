//! The memory that this process may use, and the memory that it uses, from `/proc` and from
//! cgroups of version 1 and 2.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::param::page_size;

use crate::MemoryUse;

/// Version 1 has no word for "no limit", and shows a number near 2^63.
const UNLIMITED_FROM: u64 = 1 << 62;
/// The most that the kernel's structures take for a socket, without its buffers.
const SOCKET_BYTES: u64 = 5 << 10;
/// Page tables and stacks take less than the memory of the process divided by this.
const PAGE_TABLES_DIVISOR: u64 = 64;

/// The memory of the machine.
pub fn machine_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    field(&text, "MemTotal:")?.checked_mul(1024)
}

/// The lowest limit of the process's cgroup and its ancestors, if any has one.
pub fn cgroup_limit_bytes() -> Option<u64> {
    Some(Cgroup::tightest(Path::new("/"), LIMITS)?.limit_bytes)
}

/// As [`cgroup_limit_bytes`], or the use from which the kernel throttles the process if that is lower.
pub fn cgroup_throttle_bytes() -> Option<u64> {
    Some(Cgroup::tightest(Path::new("/"), LIMITS_AND_THROTTLES)?.limit_bytes)
}

/// Measures the memory that the kernel cannot reclaim, so not the page cache. It keeps its files
/// open: a measurement takes microseconds, and works when no file descriptor is left.
#[derive(Debug)]
pub struct Meter(Source);

#[derive(Debug)]
enum Source {
    Process {
        statm: File,
    },
    Version1 {
        stat: File,
        kernel: Option<File>,
        buffers: Option<File>,
        sockets: Option<File>,
    },
    Version2 {
        stat: File,
    },
}

impl Meter {
    /// Measures the cgroup that has the lowest limit, if `limit_bytes` is more than half of that
    /// limit. A larger cgroup belongs to other programs too, so only the process is measured.
    pub fn open(limit_bytes: u64) -> Option<Self> {
        Self::open_in(Path::new("/"), limit_bytes)
    }

    fn open_in(root: &Path, limit_bytes: u64) -> Option<Self> {
        let cgroup = Cgroup::tightest(root, LIMITS_AND_THROTTLES);
        let cgroup = cgroup.filter(|it| it.limit_bytes / 2 < limit_bytes);
        let source = cgroup.and_then(|it| it.open(root)).or_else(|| {
            let statm = File::open(root.join("proc/self/statm")).ok()?;
            Some(Source::Process { statm })
        });
        source.map(Self)
    }

    /// The memory in use now.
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
            Source::Version1 {
                stat,
                kernel,
                buffers,
                sockets,
            } => {
                let stat = read(stat, &mut buffer)?;
                let process_bytes = field(stat, "total_rss")? + sum(stat, &["total_shmem"]);
                let mut number = |file: &Option<File>, after| {
                    let text = read(file.as_ref()?, &mut buffer)?.strip_prefix(after)?;
                    text.split_whitespace().next()?.parse::<u64>().ok()
                };
                // The kernel's number includes its caches of directories and inodes, which grow to
                // the limit and are then reclaimed. So it counts only as far as it can be explained.
                let explained = number(sockets, "sockets: used").unwrap_or(0) * SOCKET_BYTES
                    + process_bytes / PAGE_TABLES_DIVISOR;
                let structures = number(kernel, "").unwrap_or(0).min(explained);
                Some(MemoryUse {
                    process_bytes,
                    kernel_bytes: structures + number(buffers, "").unwrap_or(0),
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

/// The files of version 2 with the use at which a process is killed, and with that at which it is throttled.
const LIMITS: &[&str] = &["memory.max"];
const LIMITS_AND_THROTTLES: &[&str] = &["memory.max", "memory.high"];

/// A cgroup with a memory limit.
struct Cgroup {
    directory: PathBuf,
    is_version_1: bool,
    limit_bytes: u64,
}

impl Cgroup {
    /// Among equal limits, the outermost cgroup reaches its limit first.
    fn tightest(root: &Path, files_of_version_2: &[&str]) -> Option<Self> {
        let mut limited = Vec::new();
        let memberships = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
        for line in memberships.lines() {
            let (is_version_1, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
                [_, "", group] => (false, group),
                [_, controllers, group] if controllers.split(',').any(|it| it == "memory") => {
                    (true, group)
                }
                _ => continue,
            };
            let mount = root.join("sys/fs/cgroup");
            let mount = if is_version_1 {
                mount.join("memory")
            } else {
                mount
            };
            // In a container, the mount may be the cgroup itself. That is the last ancestor.
            for group in Path::new(group.trim_start_matches('/')).ancestors() {
                let directory = mount.join(group);
                let text =
                    |file: &str| fs::read_to_string(directory.join(file)).unwrap_or_default();
                let number = |file: &&str| text(file).trim().parse::<u64>().ok();
                let limit = if is_version_1 {
                    // This includes the limits of the ancestors that the mount hides.
                    let inherited = field(&text("memory.stat"), "hierarchical_memory_limit");
                    inherited.or_else(|| number(&"memory.limit_in_bytes"))
                } else {
                    files_of_version_2.iter().filter_map(number).min()
                };
                if let Some(limit_bytes @ ..UNLIMITED_FROM) = limit {
                    limited.push(Self {
                        directory,
                        is_version_1,
                        limit_bytes,
                    });
                }
            }
        }
        limited.into_iter().rev().min_by_key(|it| it.limit_bytes)
    }

    fn open(&self, root: &Path) -> Option<Source> {
        let open = |name| File::open(self.directory.join(name)).ok();
        let stat = open("memory.stat")?;
        if !self.is_version_1 {
            return Some(Source::Version2 { stat });
        }
        Some(Source::Version1 {
            stat,
            kernel: open("memory.kmem.usage_in_bytes"),
            buffers: open("memory.kmem.tcp.usage_in_bytes"),
            sockets: File::open(root.join("proc/self/net/sockstat")).ok(),
        })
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
        write("proc/self/net/sockstat", "sockets: used 2\nTCP: inuse 1\n");
        for (path, text) in files {
            write(&format!("sys/fs/cgroup/{path}"), text);
        }
        root
    }

    #[test]
    fn the_lowest_memory_limit_applies() {
        let check = |memberships, files: &[_], expected| {
            let found = Cgroup::tightest(root(memberships, files).path(), LIMITS);
            assert_eq!(found.map(|it| it.limit_bytes), expected, "{files:?}");
        };
        check("0::/\n", &[("memory.max", "max\n")], None);
        check("0::/\n", &[("memory.max", "4096\n")], Some(4096));
        let nested = [("a/b/memory.max", "4096\n"), ("a/memory.max", "2048\n")];
        check("0::/a/b\n", &nested, Some(2048));
        let v1 = "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/\n";
        let limit = "memory/memory.limit_in_bytes";
        check(v1, &[(limit, "1024\n")], Some(1024));
        let unlimited = (limit, "9223372036854771712\n");
        check(v1, &[unlimited], None);
        let inherited = (
            "memory/memory.stat",
            "rss 1\nhierarchical_memory_limit 512\n",
        );
        check(v1, &[unlimited, inherited], Some(512));
    }

    #[test]
    fn a_throttle_is_no_limit_but_its_cgroup_is_measured() {
        let files = [
            ("a/b/memory.high", "2000\n"),
            ("a/b/memory.stat", "anon 100\n"),
            ("a/memory.high", "max\n"),
            ("a/memory.max", "8000\n"),
        ];
        let root = root("0::/a/b\n", &files);
        let lowest = |files| Cgroup::tightest(root.path(), files).unwrap().limit_bytes;
        assert_eq!((lowest(LIMITS), lowest(LIMITS_AND_THROTTLES)), (8000, 2000));
        let used = Meter::open_in(root.path(), 2000).unwrap().measure();
        assert_eq!(used.unwrap().process_bytes, 100);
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
        let mut files = [
            ("memory/memory.limit_in_bytes", "8000\n"),
            ("memory/memory.stat", stat),
            ("memory/memory.kmem.usage_in_bytes", "3\n"),
            ("memory/memory.kmem.tcp.usage_in_bytes", "20\n"),
        ];
        let v1 = root("4:memory:/docker/1\n", &files);
        assert_eq!(measure(&v1, 7000), Some((101, 23)));
        files[2].1 = "5000000\n";
        let with_caches = root("4:memory:/docker/1\n", &files);
        assert_eq!(
            measure(&with_caches, 7000),
            Some((101, 2 * SOCKET_BYTES + 1 + 20))
        );
    }
}
