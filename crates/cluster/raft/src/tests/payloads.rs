//! Records in payload files, against a map of what must be there: under power loss, damage, a full disk, and scrubbing.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use magpie_state::{Position, RecordSummary, RecordTable, Row, RowValue, Tables, Version};
use magpie_storage::{Disk, GroupId, KeyValue, MemoryStore, PayloadDir, RealDisk, SimulatedDisk};

use super::checkpoint::{Failing, content, meta};
use crate::Stores;
use crate::checkpoint::{self, Checkpoint, ShardChanges};

const GROUP: GroupId = GroupId(5);
const DIR: &str = "/payloads";
const TABLE: RecordTable = RecordTable {
    prefix: b'm',
    summary: |record| RecordSummary {
        topic: record.slice(..12),
        published_ms: u64::from(record[11]) << 40,
    },
};
const TABLES: Tables = Tables {
    records: Some(TABLE),
    sharded: None,
};

fn record(number: u64) -> Bytes {
    format!(
        "topic/{number:06} text {number:06}.{}",
        "x".repeat(number as usize % 50)
    )
    .into()
}

fn open(rows: impl KeyValue, payloads: PayloadDir) -> io::Result<Checkpoint> {
    let rows = Arc::new(rows);
    let mut checkpoint = Checkpoint::open(&Stores { rows, payloads }, GROUP, TABLES)?;
    checkpoint.raise_format(Version(5));
    Ok(checkpoint)
}

fn change(
    checkpoint: &mut Checkpoint,
    added: impl Iterator<Item = u64>,
    removed: impl Iterator<Item = u64>,
) -> io::Result<()> {
    let row = |(number, is_added): (u64, bool)| {
        let position = Position(number);
        Row {
            key: TABLE.key(position),
            value: is_added.then_some(RowValue::Logged { position }),
        }
    };
    let rows = added
        .map(|it| (it, true))
        .chain(removed.map(|it| (it, false)));
    checkpoint.write(
        rows.map(row).collect(),
        ShardChanges::default(),
        meta(1),
        &mut |at| Ok(Some(record(at.0))),
    )
}

/// The numbers of the records, after checking that a snapshot, a start and the summaries agree on them.
fn numbers(checkpoint: &Checkpoint) -> Vec<u64> {
    let mut summaries = BTreeMap::new();
    let mut note = |at: Position, bytes: u32, summary: RecordSummary| {
        assert!(
            summaries
                .last_key_value()
                .is_none_or(|(last, _)| *last < at.0)
        );
        summaries.insert(at.0, (bytes, summary));
    };
    checkpoint
        .records()
        .for_each_summary(100, &mut note)
        .unwrap();
    let content = content(checkpoint);
    let mut loaded: Vec<_> = checkpoint
        .state_rows(100)
        .map(|it| it.unwrap().key)
        .collect();
    loaded.sort();
    assert!(content.keys().eq(&loaded));
    let checked = content.iter().map(|(key, value)| {
        let number = TABLE.position(key).unwrap().0;
        assert_eq!(value[..], record(number));
        let summary = (value.len() as u32, (TABLE.summary)(&record(number)));
        assert_eq!(summaries[&number], summary);
        number
    });
    checked.collect()
}

fn compact(checkpoint: &mut Checkpoint) -> io::Result<()> {
    while checkpoint.is_compaction_due() {
        checkpoint.compact()?;
    }
    Ok(())
}

fn scrub(checkpoint: &mut Checkpoint) -> io::Result<()> {
    let steps = checkpoint.scrub_steps();
    steps.iter().try_for_each(|step| checkpoint.scrub(step))
}

/// A checkpoint on the real disk.
struct Node {
    home: tempfile::TempDir,
    store: MemoryStore,
}

impl Node {
    fn new() -> Self {
        Self {
            home: tempfile::tempdir().unwrap(),
            store: MemoryStore::default(),
        }
    }

    fn stores(&self) -> Stores {
        Stores {
            rows: Arc::new(self.store.clone()),
            payloads: PayloadDir::new(self.home.path().join("payloads"), RealDisk),
        }
    }

    fn start(&self) -> Checkpoint {
        open(self.store.clone(), self.stores().payloads).unwrap()
    }

    fn files(&self) -> Vec<PathBuf> {
        let files = std::fs::read_dir(self.home.path().join("payloads"));
        let mut files: Vec<_> = files
            .into_iter()
            .flatten()
            .map(|it| it.unwrap().path())
            .collect();
        files.sort();
        files
    }

    fn stored(&self) -> String {
        let mut stored = Vec::new();
        let mut add = |_: &[u8], value: &[u8]| {
            stored.extend(value);
            true
        };
        let tree = self.store.tree("raft-5-0").unwrap();
        tree.scan_prefix(&[], &[], &mut add).unwrap();
        String::from_utf8_lossy(&stored).into()
    }

    fn filed(&self) -> String {
        let files = self
            .files()
            .into_iter()
            .map(|it| std::fs::read(it).unwrap());
        String::from_utf8_lossy(&files.collect::<Vec<_>>().concat()).into()
    }
}

#[test]
fn records_of_an_earlier_format_stay_in_the_store_until_they_are_deleted() {
    let node = Node::new();
    let mut checkpoint = Checkpoint::open(&node.stores(), GROUP, TABLES).unwrap();
    checkpoint.raise_format(Version(4));
    change(&mut checkpoint, (0..600).step_by(2), 0..0).unwrap();
    assert!(node.files().is_empty(), "release 0.3.0 must still read it");

    let mut checkpoint = node.start();
    change(&mut checkpoint, (1..600).step_by(2), 0..0).unwrap();
    assert!(node.stored().contains("text 000004") && !node.filed().contains("text 000004"));
    assert!(node.filed().contains("text 000005") && !node.stored().contains("text 000005"));
    assert_eq!(numbers(&node.start()), Vec::from_iter(0..600));

    change(&mut checkpoint, 0..0, 0..600).unwrap();
    assert!(node.files().is_empty() && !node.stored().contains("topic"));
}

#[test]
fn a_restore_may_deliver_records_in_any_order_and_twice() {
    let node = Node::new();
    let mut checkpoint = node.start();
    change(&mut checkpoint, 5000..5010, 0..0).unwrap();
    let mut staging = checkpoint.stage(Version(5)).unwrap();
    for batch in 0..40 {
        let shuffled = (0..50).map(|it| (batch * 50 + it) * 677 % 1500);
        let rows = shuffled.map(|it| (TABLE.key(Position(it)), record(it)));
        staging.put(rows.collect()).unwrap();
    }
    staging.finish(meta(9)).unwrap();
    checkpoint.install(staging).unwrap();
    checkpoint.drop_replaced().unwrap();
    assert_eq!(numbers(&node.start()), Vec::from_iter(0..1500));
    assert!(!node.filed().contains("text 005000"), "the replaced slot");

    checkpoint::remove(&node.stores(), GROUP).unwrap();
    assert!(node.files().is_empty());
}

#[test]
fn a_transfer_that_was_abandoned_cannot_write_into_the_next() {
    let checkpoint = Node::new().start();
    let mut abandoned = checkpoint.stage(Version(5)).unwrap();
    let _next = checkpoint.stage(Version(5)).unwrap();
    assert!(
        abandoned
            .put(vec![(TABLE.key(Position(1)), record(1))])
            .is_err()
    );
}

#[test]
fn a_sparse_file_is_compacted_and_a_scrub_leaves_nothing_of_deleted_records() {
    let node = Node::new();
    let mut checkpoint = node.start();
    change(&mut checkpoint, 0..1000, 0..0).unwrap();
    let full = node.filed().len();
    change(&mut checkpoint, 0..0, (0..1000).filter(|it| it % 4 != 0)).unwrap();
    compact(&mut checkpoint).unwrap();
    assert!(node.filed().len() < full / 3 && node.files().len() == 1);

    change(&mut checkpoint, 0..0, [0, 400, 996].into_iter()).unwrap();
    assert!(!checkpoint.is_compaction_due());
    // As after a crash between the sync of a file and the write of the rows.
    let file = RealDisk.open(&node.files()[0]).unwrap();
    file.write_at(&record(2000), file.bytes().unwrap()).unwrap();
    let mut checkpoint = node.start();
    assert!(node.filed().contains("text 000400") && node.stored().contains("topic/000400"));
    scrub(&mut checkpoint).unwrap();
    assert!(checkpoint.scrub_steps().is_empty());
    let (all, live) = (
        node.filed() + &node.stored(),
        Vec::from_iter((4..996).step_by(4).filter(|it| *it != 400)),
    );
    for number in 0..=2000 {
        assert_eq!(
            all.contains(&format!("{number:06}")),
            live.contains(&number),
            "{number}"
        );
    }
    assert_eq!(numbers(&node.start()), live);
}

#[test]
fn a_missing_file_is_found_without_a_reader() {
    let node = Node::new();
    let mut checkpoint = node.start();
    change(&mut checkpoint, 0..100, 0..0).unwrap();
    let mut records = checkpoint.records();
    records.find_missing_files();
    assert_eq!(records.usage().1, 0);
    std::fs::remove_file(&node.files()[0]).unwrap();
    records.find_missing_files();
    assert_eq!(records.usage().1, 1);
}

#[test]
fn damage_is_isolated_and_repaired() {
    /// Damages a file, and returns how many of its 100 records that makes unreadable.
    type Damage = fn(&Path) -> usize;
    let damages: [Damage; 3] = [
        |file| {
            RealDisk
                .open(file)
                .unwrap()
                .write_at(b"?", 500)
                .map(|()| 1)
                .unwrap()
        },
        |file| {
            let content = std::fs::read(file).unwrap();
            std::fs::write(file, &content[..content.len() - 100])
                .map(|()| 2)
                .unwrap()
        },
        |file| std::fs::remove_file(file).map(|()| 100).unwrap(),
    ];
    for (damage, restarts) in damages.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let node = Node::new();
        let mut checkpoint = node.start();
        change(&mut checkpoint, 0..100, 0..0).unwrap();
        let expected = damage(&node.files()[0]);
        if restarts {
            checkpoint = node.start();
        }
        change(&mut checkpoint, 100..110, 0..0).unwrap();
        let error = checkpoint.rows_after(None, usize::MAX).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(error.to_string().contains("raft-5-0-00000000"), "{error}");
        compact(&mut checkpoint).unwrap();
        let damaged = checkpoint.records().damaged(usize::MAX, |_| true);
        assert_eq!(damaged.len(), expected);
        let copies = damaged.into_iter().map(|(at, _)| (at, record(at.0)));
        checkpoint.repair(copies.collect()).unwrap();
        assert_eq!(checkpoint.records().usage().1, 0);
        assert_eq!(numbers(&node.start()), Vec::from_iter(0..110));
    }
}

#[test]
fn one_failed_read_leads_to_all_damaged_files() {
    let node = Node::new();
    // Each start begins a file.
    for first in [0, 10, 20, 30] {
        change(&mut node.start(), first..first + 10, 0..0).unwrap();
    }
    let (checkpoint, files) = (node.start(), node.files());
    for damaged in [0, 1, 3] {
        std::fs::remove_file(&files[damaged]).unwrap();
    }
    let mut records = checkpoint.records();
    records.get(Position(15)).unwrap_err();
    while records.is_verification_due() {
        records.verify(100);
    }
    assert_eq!(records.usage().1, 3);
    records.get(Position(15)).unwrap_err();
    assert!(!records.is_verification_due());
}

#[test]
fn verification_follows_damage_at_a_start_and_restarts_after_more() {
    let node = Node::new();
    for first in [0, 10, 20, 30] {
        change(&mut node.start(), first..first + 10, 0..0).unwrap();
    }
    let files = node.files();
    std::fs::remove_file(&files[3]).unwrap();
    let checkpoint = node.start();
    let mut records = checkpoint.records();
    assert!(records.is_verification_due());
    // One record per step, so this ends in the third file.
    (0..25).for_each(|_| records.verify(1));
    for verified in &files[..2] {
        std::fs::remove_file(verified).unwrap();
    }
    records.get(Position(15)).unwrap_err();
    while records.is_verification_due() {
        records.verify(100);
    }
    assert_eq!(records.usage().1, 3);
}

#[test]
fn a_start_with_the_wrong_store_removes_no_file() {
    let node = Node::new();
    change(&mut node.start(), 0..3, 0..0).unwrap();
    drop(open(MemoryStore::default(), node.stores().payloads).unwrap());
    assert_eq!(numbers(&node.start()), [0, 1, 2]);

    // Once the group runs, files that the store does not know are a crash's leftovers.
    compact(&mut open(MemoryStore::default(), node.stores().payloads).unwrap()).unwrap();
    assert!(node.files().is_empty());
}

#[test]
fn a_missing_directory_is_refused_until_it_is_created() {
    let node = Node::new();
    change(&mut node.start(), 0..3, 0..0).unwrap();
    let dir = node.home.path().join("payloads");
    std::fs::remove_dir_all(&dir).unwrap();
    for _ in 0..2 {
        let refused = open(node.store.clone(), node.stores().payloads)
            .err()
            .unwrap();
        assert!(refused.to_string().contains("put it back"), "{refused}");
    }
    std::fs::create_dir(dir).unwrap();
    assert_eq!(node.start().records().usage().1, 1);
}

#[test]
fn a_power_loss_at_any_step_leaves_one_of_the_checkpoints() {
    let stages = [
        Vec::from_iter(0..900),
        (0..900).step_by(3).chain(900..1000).collect(),
        (3..900).step_by(3).chain(900..1000).collect(),
    ];
    for fails_disk in [true, false] {
        for allowed in 0.. {
            let (store, disk) = (MemoryStore::default(), SimulatedDisk::default());
            let left = Arc::new(AtomicUsize::new(usize::MAX));
            let failing = Failing {
                store: store.clone(),
                left: Arc::clone(&left),
            };
            let mut checkpoint = open(failing, PayloadDir::new(DIR, disk.clone())).unwrap();
            change(&mut checkpoint, 0..900, 0..0).unwrap();
            match fails_disk {
                true => disk.stop_after(allowed as u64),
                false => left.store(allowed, std::sync::atomic::Ordering::Relaxed),
            }
            let mut done = 0;
            let mut run = || {
                change(
                    &mut checkpoint,
                    900..1000,
                    (0..900).filter(|it| it % 3 != 0),
                )?;
                done = 1;
                compact(&mut checkpoint)?;
                change(&mut checkpoint, 0..0, 0..1)?;
                done = 2;
                scrub(&mut checkpoint)
            };
            let is_complete = run().is_ok();
            store.power_loss(allowed % 2);
            let dir = PayloadDir::new(DIR, disk.power_loss(allowed as u64));
            let found = numbers(&open(store, dir).unwrap());
            assert!(
                stages[done..].iter().take(2).any(|it| *it == found),
                "after {allowed} steps"
            );
            if is_complete {
                assert!(allowed > 6);
                break;
            }
        }
    }
}

#[test]
fn on_a_full_disk_a_checkpoint_takes_the_reserve_and_then_waits() {
    let (store, disk) = (MemoryStore::default(), SimulatedDisk::new(1 << 30));
    let dir = PayloadDir::new(DIR, disk.clone());
    dir.keep_reserve();
    disk.set_capacity((1 << 30) - disk.free_bytes(Path::new("/")).unwrap());
    let mut checkpoint = open(store, dir).unwrap();
    change(&mut checkpoint, 0..1000, 0..0).unwrap();

    disk.set_capacity(0);
    change(&mut checkpoint, 0..0, 0..900).unwrap();
    checkpoint.compact().unwrap();
    assert!(checkpoint.is_compaction_due(), "it does not wait");
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| change(&mut checkpoint, 1000..2000, 0..0));
        std::thread::sleep(Duration::from_millis(300));
        assert!(!writing.is_finished());
        disk.set_capacity(1 << 30);
        writing.join().unwrap().unwrap();
    });
    assert_eq!(numbers(&checkpoint), Vec::from_iter(900..2000));
}
