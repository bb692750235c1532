//! Checkpoints and staged snapshots under a power cut after every single step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use magpie_state::{Position, Row, RowValue, Tables, Version};
use magpie_storage::{Batch, Error, GroupId, KeyValue, MemoryStore, SledStore, Tree};

use super::in_memory;
use crate::checkpoint::{Checkpoint, ShardChanges};
use crate::entry::{SnapshotMeta, log_id};

const GROUP: GroupId = GroupId(5);

pub(super) type Content = BTreeMap<Vec<u8>, Vec<u8>>;

/// A store that fails at a given change, and at all after it.
pub(super) struct Failing {
    pub(super) store: MemoryStore,
    pub(super) left: Arc<AtomicUsize>,
}

struct FailingTree {
    tree: Arc<dyn Tree>,
    left: Arc<AtomicUsize>,
}

fn spend(left: &AtomicUsize) -> Result<(), Error> {
    left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1))
        .map(|_| ())
        .map_err(|_| Error::Closed)
}

impl KeyValue for Failing {
    fn tree(&self, name: &str) -> Result<Arc<dyn Tree>, Error> {
        Ok(Arc::new(FailingTree {
            tree: self.store.tree(name)?,
            left: Arc::clone(&self.left),
        }))
    }

    fn tree_names(&self) -> Vec<String> {
        self.store.tree_names()
    }

    fn drop_tree(&self, name: &str) -> Result<(), Error> {
        spend(&self.left)?;
        self.store.drop_tree(name)
    }

    fn flush(&self) -> Result<(), Error> {
        spend(&self.left)?;
        self.store.flush()
    }

    fn has_found_no_room(&self) -> bool {
        false
    }
}

impl Tree for FailingTree {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.tree.get(key)
    }

    fn scan_prefix(
        &self,
        prefix: &[u8],
        from: &[u8],
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), Error> {
        self.tree.scan_prefix(prefix, from, each)
    }

    fn apply(&self, batch: Batch) -> Result<(), Error> {
        spend(&self.left)?;
        self.tree.apply(batch)
    }
}

fn open(store: impl KeyValue) -> std::io::Result<Checkpoint> {
    let mut checkpoint = Checkpoint::open(&in_memory(store), GROUP, Tables::NONE)?;
    checkpoint.load(10_000, &mut |_| Ok(()))?;
    Ok(checkpoint)
}

pub(super) fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(log_id(1, index)),
        ..SnapshotMeta::default()
    }
}

fn rows(content: &Content) -> Vec<Row> {
    let row = |(key, value): (&Vec<u8>, &Vec<u8>)| Row {
        key: key.clone(),
        value: Some(RowValue::from(value.clone())),
    };
    content.iter().map(row).collect()
}

fn write(checkpoint: &mut Checkpoint, content: &Content, index: u64) -> std::io::Result<()> {
    checkpoint.write(
        rows(content),
        ShardChanges::default(),
        meta(index),
        &mut |_| panic!("all is here"),
    )
}

pub(super) fn content(checkpoint: &Checkpoint) -> Content {
    let mut all = Content::new();
    let mut after: Option<Vec<u8>> = None;
    loop {
        let rows = checkpoint.rows_after(after.as_deref(), 10_000).unwrap();
        let Some((last, _)) = rows.last() else {
            return all;
        };
        after = Some(last.clone());
        all.extend(rows.into_iter().map(|(key, value)| (key, value.to_vec())));
    }
}

/// A key that differs from its neighbours early and at its end, so that sled cannot compress it.
fn long_key(number: u16, bytes: usize) -> Vec<u8> {
    let text = format!("R{}/{}/{number}", number / 50, "t".repeat(bytes));
    text.into_bytes()
}

/// More rows than fit into a batch, of which one is long and one has a long key.
fn many(generation: u8) -> Content {
    let mut rows: Content = (0..Batch::KEYS_MAX as u32 * 3 / 2)
        .map(|n| (n.to_be_bytes().to_vec(), vec![generation; 20]))
        .collect();
    rows.insert(
        b"long".to_vec(),
        vec![generation; 200_000 / usize::from(generation)],
    );
    rows.insert(long_key(0, 3000), vec![generation; 70_000]);
    rows
}

/// A session with many long subscriptions is one row, of more parts than a batch may have keys.
#[test]
fn a_row_may_be_longer_than_a_batch() {
    let store = MemoryStore::default();
    let mut checkpoint = open(store.clone()).unwrap();
    let mut all = many(1);
    for bytes in [40_000_000, 10, 35_000_000] {
        all.insert(b"long".to_vec(), vec![7; bytes]);
        write(&mut checkpoint, &all, 3).unwrap();
        assert!(content(&checkpoint) == all, "{bytes} bytes");
        checkpoint = open(store.clone()).unwrap();
        assert!(content(&checkpoint) == all, "{bytes} bytes, opened again");
    }
}

/// Runs `step` on a store that holds generation 1, with a power cut after each number of changes, each time keeping every part of what
/// was not flushed; what is found afterwards must be one of two states.
fn check_atomic(step: impl Fn(&mut Checkpoint) -> std::io::Result<()>, new: &Content) {
    let (mut found_old, mut found_new) = (0, 0);
    for allowed in 0.. {
        let is_done = [0, 1, usize::MAX].map(|kept| {
            let store = MemoryStore::default();
            let mut checkpoint = open(store.clone()).unwrap();
            write(&mut checkpoint, &many(1), 10).unwrap();
            drop(checkpoint);
            let left = Arc::new(AtomicUsize::new(usize::MAX));
            let failing = Failing {
                store: store.clone(),
                left: Arc::clone(&left),
            };
            let mut checkpoint = open(failing).unwrap();
            left.store(allowed, Ordering::Relaxed);
            let is_done = step(&mut checkpoint).is_ok();
            store.power_loss(kept);
            // Recovery itself is interrupted once.
            let failing = Failing {
                store: store.clone(),
                left: Arc::new(AtomicUsize::new(allowed % 7)),
            };
            drop(open(failing));
            store.power_loss(kept);
            let checkpoint = open(store).unwrap();
            let found = content(&checkpoint);
            match checkpoint.meta().last_log_id.unwrap().index {
                10 => {
                    assert!(!is_done, "a finished step was lost");
                    assert!(found == many(1), "rows of another index");
                    found_old += 1;
                }
                20 => {
                    assert!(found == *new, "not all rows of the new index");
                    found_new += 1;
                }
                other => panic!("index {other}"),
            }
            is_done
        });
        if is_done.contains(&true) {
            break;
        }
    }
    assert!(found_old > 3 && found_new > 3, "{found_old} {found_new}");
}

#[test]
fn a_big_checkpoint_is_there_wholly_or_not_at_all() {
    let new = many(2);
    check_atomic(|checkpoint| write(checkpoint, &many(2), 20), &new);
}

/// Rows of generation 2 whose values are read back from a log while they are written.
#[test]
fn a_big_checkpoint_of_copies_is_there_wholly_or_not_at_all() {
    let new = many(2);
    let keys: Vec<Vec<u8>> = new.keys().cloned().collect();
    let copies = || {
        let copies = keys.iter().zip(0..).map(|(key, place)| Row {
            key: key.clone(),
            value: Some(RowValue::Logged {
                position: Position(place),
            }),
        });
        copies.collect::<Vec<Row>>()
    };
    check_atomic(
        |checkpoint| {
            let mut read_back = |position: Position| {
                let key = &keys[position.0 as usize];
                Ok(Some(new[key].clone().into()))
            };
            checkpoint.write(copies(), ShardChanges::default(), meta(20), &mut read_back)
        },
        &new,
    );
}

#[test]
fn rows_are_found_while_they_are_written() {
    let store = MemoryStore::default();
    let mut checkpoint = open(store).unwrap();
    let rows = checkpoint.rows();
    write(&mut checkpoint, &many(1), 1).unwrap();
    assert_eq!(rows.row(b"long").unwrap().unwrap(), vec![1; 200_000]);
    assert_eq!(rows.row(b"none").unwrap(), None);
    let with_prefix = rows.after(&[0, 0, 1], None, usize::MAX).unwrap();
    assert_eq!(with_prefix.len(), 256);
    let after = rows.after(&[0, 0, 1], Some(&[0, 0, 1, 9]), 1).unwrap();
    assert_eq!(after, [(vec![0, 0, 1, 10], Bytes::from(vec![1; 20]))]);
}

#[test]
fn a_snapshot_is_installed_wholly_or_not_at_all() {
    let mut new = many(2);
    new.remove(&b"long"[..]);
    let staged = new.clone();
    check_atomic(
        move |checkpoint| {
            let mut staging = checkpoint.stage(Version::NEWEST)?;
            let rows = staged.iter();
            let rows = rows.map(|(key, value)| (key.clone(), value.clone().into()));
            staging.put(rows.collect())?;
            staging.finish(meta(20))?;
            checkpoint.install(staging)
        },
        &new,
    );
}

#[test]
fn the_rows_that_a_snapshot_replaces_can_be_read_until_they_are_dropped() {
    // What was dropped is gone for readers, too.
    let dir = tempfile::tempdir().unwrap();
    let stores = in_memory(SledStore::open(dir.path().join("db"), 1 << 20).unwrap());
    let mut checkpoint = Checkpoint::open(&stores, GROUP, Tables::NONE).unwrap();
    write(&mut checkpoint, &many(1), 1).unwrap();
    let before = checkpoint.rows();
    let mut staging = checkpoint.stage(Version::NEWEST).unwrap();
    staging.finish(meta(20)).unwrap();
    checkpoint.install(staging).unwrap();
    assert_eq!(before.row(b"long").unwrap().unwrap(), vec![1; 200_000]);
    checkpoint.drop_replaced().unwrap();
    let after = before.row(b"long");
    assert!(!matches!(after, Ok(Some(_))), "dropped");
    assert_eq!(
        stores.rows.tree_names().len(),
        2,
        "the slots, and one of them"
    );
    assert_eq!(checkpoint.meta(), &meta(20));
}

#[test]
fn changes_and_deletions_add_up() {
    let store = MemoryStore::default();
    let mut checkpoint = open(store.clone()).unwrap();
    write(&mut checkpoint, &many(1), 1).unwrap();
    let gone = |key: &[u8]| Row {
        key: key.to_vec(),
        value: None,
    };
    let changes = vec![
        gone(b"long"),
        gone(&3u32.to_be_bytes()),
        Row {
            key: b"new".to_vec(),
            value: Some(RowValue::from(Vec::new())),
        },
    ];
    checkpoint
        .write(changes, ShardChanges::default(), meta(2), &mut |_| {
            panic!("all is here")
        })
        .unwrap();
    drop(checkpoint);
    let checkpoint = open(store).unwrap();
    let mut expected = many(1);
    expected.remove(&b"long"[..]);
    expected.remove(&3u32.to_be_bytes()[..]);
    expected.insert(b"new".to_vec(), Vec::new());
    assert!(content(&checkpoint) == expected);
    assert_eq!(checkpoint.meta(), &meta(2));
}

/// Writes rows with long keys to sled, and returns the number of nodes that it keeps in files of their own, which it never syncs.
fn unsynced_files(write: impl FnOnce(&mut Checkpoint, &Content)) -> usize {
    let mut all: Content = (0..600)
        .map(|n| (long_key(n, 56_000), vec![1; 10]))
        .collect();
    all.insert(long_key(7, 56_000), vec![2; 1 << 20]);
    let dir = tempfile::tempdir().unwrap();
    let stores = in_memory(SledStore::open(dir.path().join("db"), 1 << 20).unwrap());
    let mut checkpoint = Checkpoint::open(&stores, GROUP, Tables::NONE).unwrap();
    write(&mut checkpoint, &all);
    assert!(content(&checkpoint) == all);
    let blobs = std::fs::read_dir(dir.path().join("db/blobs"));
    blobs.unwrap().count()
}

fn unsynced_files_of_checkpoint(format: Version) -> usize {
    unsynced_files(|checkpoint, all| {
        checkpoint.raise_format(format);
        write(checkpoint, all, 1).unwrap();
    })
}

/// This shows that the rows of the next two tests are large enough.
#[test]
fn long_keys_of_format_4_leave_files_that_sled_does_not_sync() {
    assert_ne!(unsynced_files_of_checkpoint(Version(4)), 0);
}

#[test]
fn long_keys_leave_no_file_that_sled_does_not_sync() {
    assert_eq!(unsynced_files_of_checkpoint(Version(5)), 0);
}

#[test]
fn long_keys_of_a_snapshot_leave_no_file_that_sled_does_not_sync() {
    let installed = unsynced_files(|checkpoint, all| {
        let mut staging = checkpoint.stage(Version(5)).unwrap();
        let rows = all.iter().map(|(k, v)| (k.clone(), v.clone().into()));
        staging.put(rows.collect()).unwrap();
        staging.finish(meta(1)).unwrap();
        checkpoint.install(staging).unwrap();
    });
    assert_eq!(installed, 0);
}

#[test]
fn long_keys_of_an_earlier_format_are_shortened_by_the_next_checkpoint() {
    let store = MemoryStore::default();
    let longest_key = || {
        let (tree, mut longest) = (store.tree("raft-5-0").unwrap(), 0);
        let mut measure = |key: &[u8], _: &[u8]| {
            longest = longest.max(key.len());
            true
        };
        tree.scan_prefix(&[], &[], &mut measure).unwrap();
        longest
    };
    let key = |n| long_key(n, 3000);
    let mut all: Content = (0..9).map(|n| (key(n), vec![1; 70_000])).collect();
    let mut checkpoint = open(store.clone()).unwrap();
    checkpoint.raise_format(Version(4));
    write(&mut checkpoint, &all, 1).unwrap();
    assert!(longest_key() > 3000, "release 0.3.0 must still read it");

    let mut checkpoint = open(store.clone()).unwrap();
    checkpoint.raise_format(Version(5));
    // The first deletion meets a key in full, and the second a shortened one.
    for n in [0, 1] {
        all.remove(&key(n));
        all.insert(key(n + 2), vec![2; 5]);
        let changes = [key(n), key(n + 2)].map(|key| Row {
            value: all.get(&key).cloned().map(RowValue::from),
            key,
        });
        checkpoint
            .write(
                changes.into(),
                ShardChanges::default(),
                meta(2),
                &mut |_| panic!("all is here"),
            )
            .unwrap();
        assert!(longest_key() < 200);
        assert!(content(&checkpoint) == all);
    }
    assert_eq!(
        checkpoint.rows().row(&key(8)).unwrap().unwrap(),
        all[&key(8)]
    );
    assert_eq!(checkpoint.rows().row(&key(1)).unwrap(), None);
}

#[test]
fn the_checkpoint_that_shortens_keys_is_atomic() {
    let upgrade = |checkpoint: &mut Checkpoint| {
        checkpoint.raise_format(Version(5));
        write(checkpoint, &many(2), 20)
    };
    check_atomic(upgrade, &many(2));
}

/// The keys and values in the store, apart from the checkpoint's metadata.
fn stored(store: &MemoryStore) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut all = Vec::new();
    let mut collect = |key: &[u8], value: &[u8]| {
        all.push((key.to_vec(), value.to_vec()));
        true
    };
    let tree = store.tree("raft-5-0").unwrap();
    tree.scan_prefix(&[], &[], &mut collect).unwrap();
    all.retain(|(key, _)| key != b"m");
    all
}

/// Whatever a row's history is, the store has what a single write of its last value would leave.
#[test]
fn long_values_are_stored_in_short_parts_and_leave_none_behind() {
    const LENGTHS: [usize; 7] = [0, 4096, 4097, 8192, 8193, 70_000, 2_500_000];
    let content_of = |bytes: usize| {
        let value = (0..=250).cycle().take(bytes).collect();
        Content::from([(b"row".to_vec(), value)])
    };
    for after in LENGTHS.map(content_of) {
        let fresh = MemoryStore::default();
        write(&mut open(fresh.clone()).unwrap(), &after, 1).unwrap();
        let expected = stored(&fresh);
        assert!(expected.iter().all(|(_, it)| it.len() <= 4097));
        for before in LENGTHS.map(content_of) {
            let store = MemoryStore::default();
            let mut checkpoint = open(store.clone()).unwrap();
            write(&mut checkpoint, &before, 1).unwrap();
            write(&mut checkpoint, &after, 2).unwrap();
            assert!(content(&checkpoint) == after && stored(&store) == expected);
        }
    }
}

#[test]
fn the_long_parts_of_an_earlier_release_are_read_and_split() {
    let (store, fresh) = (MemoryStore::default(), MemoryStore::default());
    let mut all = Content::new();
    let mut batch = Batch::default();
    for (key, bytes) in (0..).zip([10, 50_000, 200_000, 3_000_000, 9000, 9000]) {
        let value = vec![key; bytes];
        let parts = value.chunks(60 << 10);
        if parts.len() == 1 {
            batch.put(vec![b'r', key], [&[0], &value[..]].concat());
        } else {
            batch.put(vec![b'r', key], vec![1, parts.len() as u8, 0, 0, 0]);
            for (number, part) in (0..).zip(parts) {
                batch.put(vec![b'p', key, 0, 0, 0, number], part.to_vec());
            }
        }
        all.insert(vec![key], value);
    }
    store.tree("raft-5-0").unwrap().apply(batch).unwrap();
    let mut checkpoint = open(store.clone()).unwrap();
    assert!(content(&checkpoint) == all);

    // Rows that change after the start must not return to their old values.
    all.remove(&[4][..]);
    all.insert(vec![5], vec![9; 20]);
    let changes = [vec![4], vec![5]].map(|key| Row {
        value: all.get(&key).cloned().map(RowValue::from),
        key,
    });
    let unchanged = ShardChanges::default();
    let written = checkpoint.write(changes.into(), unchanged, meta(2), &mut |_| Ok(None));
    written.unwrap();
    while checkpoint.has_coarse_rows() {
        checkpoint.split_coarse_rows().unwrap();
    }
    write(&mut open(fresh.clone()).unwrap(), &all, 2).unwrap();
    assert!(stored(&store) == stored(&fresh));
    let checkpoint = open(store).unwrap();
    assert!(!checkpoint.has_coarse_rows() && *checkpoint.meta() == meta(2));
}
