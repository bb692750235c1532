//! A process that has no file descriptors left. The only test of its file, since the limit is one of the whole process.

#![expect(clippy::unwrap_used, reason = "tests")]

#[path = "log/common.rs"]
mod common;

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use common::{append, entries, eventually, read_all, small};
use magpie_storage::{GroupId, Log, RealDisk, Space};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[test]
fn a_log_without_descriptors_takes_those_kept_for_it_and_then_waits() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(dir.path(), small(), RealDisk).unwrap();
    append(&log, 1, 1..11);
    let limit = Rlimit {
        current: Some(100),
        ..getrlimit(Resource::Nofile)
    };
    setrlimit(Resource::Nofile, limit).unwrap();
    let connections: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
    assert!(connections.len() > 10);

    // Several segments more than the two that were ready.
    let mut last = 10;
    while log.metrics().segments < 6 {
        append(&log, 1, last + 1..last + 101);
        last += 100;
    }
    let durable = Arc::new(AtomicU64::new(last));
    while log.space() != Space::Hard {
        let (upto, durable) = (last + 10, Arc::clone(&durable));
        log.append(GroupId(1), entries(last + 1..upto + 1, 1), move |result| {
            result.unwrap();
            durable.store(upto, Ordering::SeqCst);
        })
        .unwrap();
        last = upto;
        std::thread::sleep(Duration::from_micros(200));
    }

    drop(connections);
    eventually("all of it is durable", || {
        durable.load(Ordering::SeqCst) == last
    });
    eventually("the node may be ready", || log.space() == Space::Ok);
    assert_eq!(read_all(&log, 1), entries(1..last + 1, 1));
}
