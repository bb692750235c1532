//! Files that another program deletes or replaces.

use std::cell::Cell;
use std::fs;
use std::path::Path;

use magpie_storage::{
    DataDir, Disk as _, Error, GroupId, Log, LogEnd, Options, RealDisk, SimulatedDisk,
};

use crate::common::{append, entries, eventually, purged, read_all, small, wait};

fn fill(log: &Log, indexes: std::ops::Range<u64>) {
    indexes
        .step_by(50)
        .for_each(|it| append(log, 1, it..it + 50));
}

/// Deletes the segments from this number on.
fn delete_from(disk: &SimulatedDisk, first: u32) {
    for number in first..20 {
        let _ = disk.remove(Path::new(&format!("/log/{number:010}.log")));
    }
}

#[test]
fn a_seal_shows_that_the_newest_segments_are_missing() {
    let disk = SimulatedDisk::default();
    let open = |known| Log::open_complete("/log", small(), disk.clone(), known).map(|it| it.0);
    fill(&open(None).unwrap(), 0..500);
    // Spares hold nothing.
    delete_from(&disk, 3);
    let log = open(Some(LogEnd::default())).unwrap();
    assert_eq!(read_all(&log, 1), entries(0..500, 1));
    drop(log);
    delete_from(&disk, 2);
    for _ in 0..2 {
        let error = open(Some(LogEnd::default())).map(drop).unwrap_err();
        assert!(error.to_string().contains("newest segments"), "{error}");
    }
    // An earlier release may leave the same files at a power loss.
    open(None).unwrap();
}

#[test]
fn a_truncated_spare_is_usable_after_a_start() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Log::open(dir.path(), small(), RealDisk).unwrap().0;
    let log = open();
    eventually("all spares", || log.metrics().spare_segments == 2);
    log.close();
    let spare = dir.path().join("0000000002.log");
    fs::write(&spare, &fs::read(&spare).unwrap()[..5000]).unwrap();
    let log = open();
    fill(&log, 0..500);
    log.close();
    assert_eq!(read_all(&open(), 1), entries(0..500, 1));
}

#[test]
fn no_segment_is_sealed_before_its_successor_exists() {
    // The append needs a third segment, and the disk has space for two.
    let disk = SimulatedDisk::new(150 << 10);
    let options = Options {
        spare_segments: 1,
        ..small()
    };
    let (log, _) = Log::open("/log", options, disk.clone()).unwrap();
    log.append(GroupId(1), entries(0..1000, 1), |_| {}).unwrap();
    eventually("the second segment", || log.metrics().segments == 2);
    log.close();
    Log::open_complete("/log", small(), disk.power_loss(1), Some(log.end())).unwrap();
}

#[test]
fn a_power_loss_while_segments_are_saved_leaves_all_entries_or_a_refusal() {
    for operations in 0.. {
        let disk = SimulatedDisk::default();
        let (log, _) = Log::open("/log", small(), disk.clone()).unwrap();
        fill(&log, 0..500);
        delete_from(&disk, 2);
        disk.sync_dir(Path::new("/log")).unwrap();
        disk.stop_after(operations);
        let is_saved = log.save_deleted(&|_| {}).is_ok();
        let known = Some(LogEnd::default());
        match Log::open_complete("/log", small(), disk.power_loss(operations), known) {
            Ok((log, _)) => assert_eq!(read_all(&log, 1), entries(0..500, 1)),
            Err(error) => assert!(error.is_damage() && !is_saved, "{error}"),
        }
        if is_saved {
            break;
        }
    }
}

#[test]
fn a_busy_log_outlasts_the_deletion_of_its_files_and_the_return_of_old_ones() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (log, _) = Log::open(dir, small(), RealDisk).unwrap();
    let first = dir.join("0000000001.log");
    let old = fs::read(&first).unwrap();
    for from in (0..8000).step_by(1000) {
        fill(&log, from..from + 500);
        log.save_deleted(&|it| panic!("{it:?} is in place"))
            .unwrap();
        for file in fs::read_dir(dir).unwrap() {
            let _ = fs::remove_file(file.unwrap().path());
        }
        fs::write(&first, &old).unwrap();
        wait(|done| log.purge(GroupId(1), purged(from), done)).unwrap();
        let found = Cell::new(0);
        std::thread::scope(|scope| {
            scope.spawn(|| fill(&log, from + 500..from + 1000));
            log.save_deleted(&|_| found.update(|it| it + 1)).unwrap();
        });
        assert!(found.get() > 0);
        // The keeper may have been preparing a deleted spare.
        eventually("all spares", || log.metrics().spare_segments == 2);
        log.save_deleted(&|_| {}).unwrap();
    }
    log.close();
    let (log, _) = Log::open_complete(dir, small(), RealDisk, Some(log.end())).unwrap();
    assert_eq!(read_all(&log, 1), entries(7001..8000, 1));
}

#[test]
fn a_directory_is_taken_back_only_if_it_was_deleted_and_no_other_is_there() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("data");
    let moved = home.path().join("moved");
    let dir = DataDir::open(&path, 1).unwrap();
    let keep = |is_foreign| dir.keep_lock(|| is_foreign, &|_| {});
    fs::rename(&path, &moved).unwrap();
    assert!(matches!(keep(false), Err(Error::Moved { .. })));
    assert!(!path.exists());
    drop(DataDir::open(&path, 1).unwrap());
    assert!(matches!(keep(false), Err(Error::Replaced { .. })));
    fs::remove_dir_all(&moved).unwrap();
    assert!(matches!(keep(true), Err(Error::Replaced { .. })));
    fs::remove_dir_all(&path).unwrap();
    keep(false).unwrap();
    assert!(matches!(DataDir::open(&path, 1), Err(Error::InUse { .. })));
}
