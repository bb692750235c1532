use super::*;
use crate::disk::SimulatedDisk;
use crate::log::tests::{append, entry, small, wait};
use crate::{GroupId, Log, Purged, Space};

#[test]
fn a_segment_is_filled_with_fewer_syncs_while_no_spare_is_ready() {
    let (dir, path) = (Path::new("/log"), Path::new("/log/filling.new"));
    let new_disk = || {
        let disk = SimulatedDisk::default();
        disk.create_dir(dir).expect("a directory");
        disk
    };
    let pieces = (URGENT_BYTES as usize).div_ceil(FILL_BYTES) + 1;
    // The fewest disk operations with which the file can be filled.
    let operations = |fill| {
        Vec::from_iter(0..4 * pieces as u64).partition_point(|allowed| {
            let disk = new_disk();
            disk.stop_after(*allowed);
            create_filled(&disk, path, (pieces * FILL_BYTES) as u32, fill).is_err()
        })
    };
    let with_one_sync = operations(Fill::AtOnce);
    let spares = Spares::default();
    assert_eq!(operations(Fill::Gently(&spares)), with_one_sync + 1);

    let disk = new_disk();
    let file = create_filled(&disk, path, 4096, Fill::AtOnce).expect("a file");
    spares.add(Segment::begin(&disk, dir, path, file, 4096, 1).expect("a segment"));
    assert_eq!(
        operations(Fill::Gently(&spares)),
        with_one_sync + pieces - 1
    );
}

fn purge(log: &Log, group: GroupId, index: u64) {
    let purged = Purged {
        index,
        term: 1,
        note: bytes::Bytes::new(),
    };
    wait(|done| log.purge(group, purged, done)).expect("a purge");
}

fn count_free(disk: &SimulatedDisk, dir: &str) -> usize {
    let names = disk.list(Path::new(dir)).expect("a directory");
    names.iter().filter(|it| it.ends_with(".free")).count()
}

fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !holds() {
        assert!(Instant::now() < deadline, "{what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn the_files_of_a_large_purge_are_reused_and_yield_to_a_disk_that_fills_up() {
    let disk = SimulatedDisk::new(1 << 30);
    let (log, _) = Log::open("/log", small(), disk.clone()).expect("a log");
    let group = GroupId(1);
    // Each entry takes a segment.
    let write = |index| append(&log, group, vec![entry(index, 1, &vec![0; 40_000])]);
    (1..=30).for_each(write);
    purge(&log, group, 30);
    until("the files are kept", || count_free(&disk, "/log") > 25);
    let free_bytes = || disk.free_bytes(Path::new("/log")).expect("a size");
    let before = free_bytes();
    (31..=45).for_each(write);
    assert!(free_bytes() >= before, "a new file was filled");

    // This leaves room for a surplus of three files.
    let used = (1 << 30) - free_bytes();
    let left = small().soft_free_bytes + 3 * SURPLUS_FRACTION * (64 << 10);
    disk.set_capacity(used + left);
    until("the surplus shrinks", || count_free(&disk, "/log") <= 6);
    assert_eq!(log.space(), Space::Ok);
}

#[test]
fn no_file_waits_for_reuse_while_space_is_tight() {
    let disk = SimulatedDisk::new(1 << 30);
    let (log, _) = Log::open("/log", small(), disk.clone()).expect("a log");
    let group = GroupId(1);
    (1..=10).for_each(|index| append(&log, group, vec![entry(index, 1, &vec![0; 40_000])]));
    until("the spares are ready", || log.metrics().spare_segments == 2);
    purge(&log, group, 10);
    until("the files are kept", || count_free(&disk, "/log") > 2);
    let mut earmark = log.free_space().earmark_checkpoint();
    earmark.set(600 << 20);
    until("the files are deleted", || count_free(&disk, "/log") == 0);
    assert_eq!(log.space(), Space::Ok);
    assert_eq!(log.metrics().spare_segments, 2);
}

#[test]
fn messages_are_refused_while_the_log_can_still_be_copied() {
    let disk = SimulatedDisk::new(small().soft_free_bytes + (4 << 20));
    let open = || Log::open("/log", small(), disk.clone()).expect("a log").0;
    let log = open();
    let group = GroupId(1);
    // The entries take 2.5 MiB of segments, and leave less than their own 1.5 MiB.
    (1..=40).for_each(|index| append(&log, group, vec![entry(index, 1, &vec![0; 40_000])]));
    until("the log is short", || log.space() == Space::Soft);
    assert!(log.free_space().bytes() > small().soft_free_bytes);
    drop(log);
    let log = open();
    until("a restart changes nothing", || log.space() == Space::Soft);
    purge(&log, group, 40);
    until("the purge helps", || log.space() == Space::Ok);
}

#[test]
fn surplus_files_are_deleted_when_they_have_waited_too_long() {
    let disk = SimulatedDisk::new(1 << 30);
    let (log, _) = Log::open("/log", small(), disk.clone()).expect("a log");
    let dir = Path::new("/other");
    let free = (0..5).map(|number| {
        let path = dir.join(format!("{number}.free"));
        let file = disk.create(&path).expect("a file");
        FreeFile::new(path, file, 0)
    });
    let (before, free) = (Instant::now(), free.collect());
    let reserve = Reserve::new(&disk, dir, 4096).expect("a reserve");
    let mut keeper = Keeper::new(Arc::clone(&log.shared), 1, free, reserve);
    keeper.delete_surplus(before).expect("no failure");
    assert_eq!(count_free(&disk, "/other"), 5);
    let later = Instant::now() + SURPLUS_KEPT_FOR;
    keeper.delete_surplus(later).expect("no failure");
    assert_eq!(count_free(&disk, "/other"), small().spare_segments);
}

/// Creates files much more slowly than the committer fills them.
#[derive(Debug, Default)]
struct SlowDisk(SimulatedDisk);

impl Disk for SlowDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        std::thread::sleep(Duration::from_millis(50));
        self.0.create(path)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.0.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.0.free_bytes(dir)
    }

    fn copies_on_write(&self, dir: &Path) -> io::Result<bool> {
        self.0.copies_on_write(dir)
    }
}

#[test]
fn purged_segments_are_dropped_although_the_committer_waits_for_every_spare() {
    let (log, _) = Log::open("/log", small(), SlowDisk::default()).expect("a log");
    let group = GroupId(1);
    // Each entry takes a segment.
    for index in 1..=60 {
        append(&log, group, vec![entry(index, 1, &vec![0; 40_000])]);
        purge(&log, group, index);
        let segments = log.metrics().segments;
        assert!(segments < 30, "{segments} segments after {index} entries");
    }
}
