//! A log on disk that is behind what Raft knows: the others were faster.

use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use magpie_storage::{GroupId, Log, MemoryStore, Options, Purged, SimulatedDisk, Space};
use openraft::storage::{RaftLogStorage as _, RaftSnapshotBuilder as _, RaftStateMachine as _};

use super::harness::{Tally, eventually};
use crate::driver::Driver;
use crate::entry::{self, Command, Payload, log_id};
use crate::log_store::LogStore;

const GROUP: GroupId = GroupId(3);
const SEGMENT_BYTES: u64 = 1 << 16;

fn open(disk: SimulatedDisk) -> Log {
    let options = Options {
        segment_bytes: SEGMENT_BYTES as u32,
        soft_free_bytes: 0,
        hard_free_bytes: 0,
        ..Options::default()
    };
    Log::open("/log", options, disk).unwrap().0
}

fn entry(index: u64) -> entry::Entry {
    entry::Entry {
        log_id: log_id(1, index),
        payload: Payload::Normal(Command(Bytes::from(format!("{index}=v")))),
    }
}

/// The entries as the log takes them.
fn stored(indexes: RangeInclusive<u64>) -> Vec<magpie_storage::Entry> {
    let stored = |index| {
        let (term, payload) = entry::encode(entry(index));
        magpie_storage::Entry {
            index,
            term,
            payload,
        }
    };
    indexes.map(stored).collect()
}

#[tokio::test]
async fn nothing_is_committed_that_the_log_does_not_have() {
    let log = open(SimulatedDisk::default());
    let mut store = LogStore::new(log.clone(), GROUP, 1 << 20);
    store.save_committed(Some(log_id(2, 9))).await.unwrap();
    assert_eq!(store.read_committed().await.unwrap(), None);
    log.append(GROUP, stored(1..=5), |_| {}).unwrap();
    assert_eq!(store.read_committed().await.unwrap(), Some(log_id(1, 5)));
    store.save_committed(Some(log_id(1, 4))).await.unwrap();
    assert_eq!(store.read_committed().await.unwrap(), Some(log_id(1, 4)));
}

/// A state machine that has applied these entries.
async fn applied(log: &Log, indexes: RangeInclusive<u64>) -> Driver<Tally> {
    let store = LogStore::new(log.clone(), GROUP, 1 << 20);
    let rows = &super::in_memory(MemoryStore::default());
    let mut driver = Driver::open(rows, GROUP, store, Arc::new(()), Arc::default()).unwrap();
    let entries = indexes.map(|index| Ok((entry(index), None)));
    driver.apply(futures::stream::iter(entries)).await.unwrap();
    driver
}

#[tokio::test]
async fn a_checkpoint_waits_for_the_log() {
    let log = open(SimulatedDisk::default());
    // Nothing is written as long as this is not answered.
    let (go_on, held) = mpsc::sync_channel::<()>(1);
    log.append(GroupId(9), stored(1..=1), move |_| {
        let _ = held.recv();
    })
    .unwrap();
    log.append(GROUP, stored(1..=5), |_| {}).unwrap();
    let mut driver = applied(&log, 1..=5).await;
    let mut checkpoint = pin!(driver.build_snapshot());
    let early = tokio::time::timeout(Duration::from_millis(200), &mut checkpoint).await;
    assert!(early.is_err(), "ahead of the log");
    go_on.send(()).unwrap();
    let meta = checkpoint.await.unwrap().meta;
    assert_eq!(meta.last_log_id, Some(log_id(1, 5)));
    assert_eq!(log.durable_next(GROUP), 6);
}

/// Entries that wait for room, and only the checkpoint lets the log be purged.
#[tokio::test(start_paused = true)]
async fn a_checkpoint_makes_room_for_the_log_on_a_full_disk() {
    let log = open(SimulatedDisk::new(4 * SEGMENT_BYTES));
    let last = 10_000;
    for first in (1..last).step_by(100) {
        log.append(GROUP, stored(first..=first + 99), |_| {})
            .unwrap();
    }
    eventually("a full disk", || (log.space() == Space::Hard).then_some(()));
    let mut driver = applied(&log, 1..=last).await;
    driver.build_snapshot().await.unwrap();
    assert!(log.durable_next(GROUP) <= last);
    eventually("all is on disk", || {
        let next = log.durable_next(GROUP);
        let purged = Purged {
            index: next - 1,
            term: 1,
            note: Bytes::new(),
        };
        log.purge(GROUP, purged, |_| {}).unwrap();
        (next > last).then_some(())
    });
}
