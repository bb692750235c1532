//! A scrub leaves no purged entry in any file, and loses no other.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use crate::common::{append, entries, eventually, purged, read_all, small, wait};
use magpie_storage::{Entry, Error, GroupId, Log, Options, RealDisk, SimulatedDisk, Space};

const SECRET: &str = "to be erased";

fn scrub(log: &Log) -> Result<(), Error> {
    wait(|done| {
        log.scrub(done);
        Ok(())
    })
}

fn has_secret(dir: &Path) -> bool {
    let files = std::fs::read_dir(dir).unwrap();
    // The keeper may rename or delete a file meanwhile.
    let mut contents = files.filter_map(|file| std::fs::read(file.unwrap().path()).ok());
    contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(SECRET))
}

#[test]
fn purged_entries_leave_active_sealed_and_recycled_segments() {
    // From a part of the active segment to so many that spares and free files are recycled ones.
    for (count, reopens) in [(3, false), (100, false), (600, false), (600, true)] {
        let dir = tempfile::tempdir().unwrap();
        let open = || Log::open(dir.path(), small(), RealDisk).unwrap().0;
        let mut log = open();
        append(&log, 2, 1..40);
        for index in 1..=count {
            let payload = SECRET.repeat(80).into();
            wait(|done| {
                log.append(
                    GroupId(1),
                    vec![Entry {
                        index,
                        term: 1,
                        payload,
                    }],
                    done,
                )
            })
            .unwrap();
            if index % 200 == 0 || index == count {
                wait(|done| log.purge(GroupId(1), purged(index), done)).unwrap();
            }
        }
        append(&log, 1, count + 1..count + 5);
        if reopens {
            drop(log);
            log = open();
        }
        eventually("the text is found", || has_secret(dir.path()));
        std::thread::scope(|scope| {
            scope.spawn(|| (40..100).for_each(|index| append(&log, 2, index..index + 1)));
            scrub(&log).unwrap();
        });
        drop(log);
        assert!(!has_secret(dir.path()), "{count} entries");
        let log = open();
        assert_eq!(read_all(&log, 1), entries(count + 1..count + 5, 1));
        assert_eq!(read_all(&log, 2), entries(1..100, 1));
    }
}

#[test]
fn a_loss_of_power_at_any_step_of_a_scrub_loses_no_entry() {
    for operations in 0.. {
        let disk = SimulatedDisk::default();
        let (log, _) = Log::open("/log", small(), disk.clone()).unwrap();
        append(&log, 1, 1..500);
        append(&log, 2, 1..40);
        wait(|done| log.purge(GroupId(1), purged(450), done)).unwrap();
        disk.stop_after(operations);
        let (done, scrubbed) = mpsc::sync_channel(1);
        log.scrub(move |result| drop(done.send(result)));
        // A scrub that the disk has stopped never reports.
        let outcome = scrubbed.recv_timeout(Duration::from_millis(100 + operations));
        let after = disk.power_loss(operations);
        drop(log);
        let (log, _) = Log::open("/log", small(), after).unwrap();
        scrub(&log).unwrap();
        assert_eq!(read_all(&log, 1), entries(451..500, 1), "{operations}");
        assert_eq!(read_all(&log, 2), entries(1..40, 1), "{operations}");
        if matches!(outcome, Ok(Ok(()))) {
            return assert!(operations > 10, "it took no steps");
        }
    }
}

#[test]
fn a_scrub_is_refused_while_the_disk_is_nearly_full() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        soft_free_bytes: u64::MAX,
        ..small()
    };
    let (log, _) = Log::open(dir.path(), options, RealDisk).unwrap();
    eventually("the log notices", || log.space() == Space::Soft);
    assert!(scrub(&log).unwrap_err().is_shortage());
    append(&log, 1, 1..3);
}
