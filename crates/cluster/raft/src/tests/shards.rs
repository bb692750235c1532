//! Memberships in the files of shards, against the state in memory: their bytes, the conversion,
//! power loss, damage and a full disk.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use magpie_state::partition::{Append, PartitionCommand, PartitionState};
use magpie_state::{
    Incarnation, MembershipChange, MembershipLimits, MembershipOptions, MembershipStart, NodeId,
    NodeIncarnation, Position, Record, Row, RowValue, Shard, StateMachine as _,
    TopicMembershipRecord, Version,
};
use magpie_storage::{
    Disk as _, GroupId, KeyValue, MemoryStore, PayloadDir, SimulatedDisk, SledStore,
};
use tokio::sync::oneshot;

use super::checkpoint::{Failing, meta};
use crate::Stores;
use crate::checkpoint::{Checkpoint, Rewrite, ShardChanges};

const BEFORE: Version = Version::MEMBERSHIP_PAGES;
const FILES: Version = Version::MEMBERSHIP_FILES;

struct Replica {
    rows: Arc<dyn KeyValue>,
    disk: SimulatedDisk,
    checkpoint: Checkpoint,
    state: PartitionState,
    index: u64,
}

impl Replica {
    fn open(rows: Arc<dyn KeyValue>, disk: SimulatedDisk) -> io::Result<Self> {
        let stores = Stores {
            rows: Arc::clone(&rows),
            payloads: PayloadDir::new("/payloads", disk.clone()),
        };
        let mut checkpoint = Checkpoint::open(&stores, GroupId(5), PartitionState::TABLES)?;
        let state = PartitionState::load_with(|state| {
            checkpoint.load(1000, &mut |row| state.load(row).map_err(io::Error::other))
        })?;
        let index = checkpoint.meta().last_log_id.map_or(0, |it| it.index);
        Ok(Self {
            rows,
            disk,
            checkpoint,
            state,
            index,
        })
    }

    /// Ann and Ben, who are in different shards, each have some chats.
    fn new(rows: impl KeyValue, to: Version, chats: u64) -> Self {
        let mut replica = Self::open(Arc::new(rows), SimulatedDisk::new(1 << 30)).unwrap();
        replica.apply(&PartitionCommand::RaiseVersion { to });
        for chat in 0..chats {
            replica.change("ann", chat, true);
            replica.change("ben", chat, true);
        }
        replica.write(None).unwrap();
        replica
    }

    fn apply(&mut self, command: &PartitionCommand) {
        self.index += 1;
        self.state.apply(self.index, &command.encode());
    }

    /// Each record comes from a new incarnation, so that no sequence number has to be kept.
    fn send(&mut self, record: TopicMembershipRecord) {
        let mut records = BytesMut::new();
        Record::TopicMembership(Box::new(record)).encode(&mut records);
        self.apply(&PartitionCommand::Append(Append {
            stream: NodeIncarnation {
                node: NodeId(1),
                incarnation: Incarnation {
                    counter: self.index,
                    nonce: 0,
                },
            },
            seq: 1,
            has_control: true,
            count: 1,
            records: records.freeze(),
        }));
    }

    fn change(&mut self, user: &str, chat: u64, is_member: bool) {
        self.send(TopicMembershipRecord::Change {
            change: MembershipChange {
                user: user.try_into().unwrap(),
                filter: topic(chat).try_into().unwrap(),
                options: is_member.then(|| MembershipOptions {
                    qos: Default::default(),
                    may_publish: true,
                    history: magpie_state::VisibleHistory::Joined,
                    receipts: false,
                }),
            },
            start: MembershipStart::default(),
            based_on: self.index,
            limits: MembershipLimits {
                user_max: 10_000,
                partition_max: 10_000,
            },
            registered: None,
        });
        let membership = self.state.memberships().get(user, &topic(chat));
        assert_eq!(membership.is_some(), is_member);
    }

    fn mark(&mut self, user: &str, chat: u64) {
        self.send(TopicMembershipRecord::Mark {
            user: user.try_into().unwrap(),
            chat: topic(chat).try_into().unwrap(),
            read: Position(self.index),
            muted_until_ms: None,
        });
    }

    /// Writes a checkpoint as the driver does. Returns whether it has rewritten the shard.
    fn write(&mut self, shard: Option<Shard>) -> io::Result<bool> {
        let (done, mut rewritten) = oneshot::channel();
        let changes = ShardChanges {
            edits: self.state.take_edits(),
            rewrite: shard.map(|shard| Rewrite {
                shard,
                rows: self.state.rows_of_shard(shard),
                done,
            }),
        };
        self.checkpoint.raise_format(self.state.format_of_rows());
        let rows = self.state.take_changed();
        self.checkpoint
            .write(rows, changes, meta(self.index), &mut |_| Ok(None))?;
        Ok(matches!(rewritten.try_recv(), Ok(Ok(()))))
    }

    fn rewrite(&mut self, shards: impl IntoIterator<Item = Shard>) {
        for shard in shards {
            assert!(self.write(Some(shard)).unwrap());
        }
    }

    /// The count would show a page that was loaded twice.
    fn content(&self) -> (usize, BTreeMap<Vec<u8>, Option<RowValue>>) {
        let rows = self
            .state
            .rows()
            .into_iter()
            .map(|Row { key, value }| (key, value));
        (self.state.memberships().count(), rows.collect())
    }

    /// Opens the disk as a power loss would leave it.
    fn reopened(&self) -> io::Result<Self> {
        Self::open(Arc::clone(&self.rows), self.disk.power_loss(0))
    }

    fn restart(&mut self) {
        let content = self.content();
        *self = self.reopened().unwrap();
        assert_eq!(self.content(), content);
    }

    fn files(&self) -> Vec<PathBuf> {
        let dir = Path::new("/memberships");
        self.disk
            .list(dir)
            .unwrap()
            .iter()
            .map(|it| dir.join(it))
            .collect()
    }

    fn is_in_a_file(&self, text: &str) -> bool {
        self.files().iter().any(|path| {
            let file = self.disk.open(path).unwrap();
            let mut content = vec![0; file.bytes().unwrap() as usize];
            file.read_at(&mut content, 0).unwrap();
            String::from_utf8_lossy(&content).contains(text)
        })
    }

    fn has_pages_in_the_store(&self) -> bool {
        !self
            .checkpoint
            .rows()
            .after(b"N", None, 1)
            .unwrap()
            .is_empty()
    }
}

fn topic(chat: u64) -> String {
    format!("chat/{chat:040}")
}

fn shard_of(user: &str) -> Shard {
    Shard::of(crc32fast::hash(user.as_bytes()))
}

#[test]
fn a_marker_appends_100_bytes_and_costs_under_a_kilobyte_with_compaction() {
    const MARKERS: u64 = 1000;
    let mut replica = Replica::new(MemoryStore::default(), FILES, 1000);
    let shards = replica.checkpoint.shards().clone();
    let live = shards.file_bytes();
    let mut written = 0;
    let mut compactions = 0;
    for marker in 0..MARKERS {
        let before = shards.file_bytes();
        replica.mark("ann", marker * 7 % 1000);
        replica.write(None).unwrap();
        let appended = shards.file_bytes() - before;
        assert!((1..=100).contains(&appended), "{appended}");
        written += appended;
        for shard in shards.sparse() {
            replica.rewrite([shard]);
            written += shards.verify(shard);
            compactions += 1;
        }
    }
    assert_eq!(compactions, 4);
    assert!(written / MARKERS < 1000, "{written}");
    assert!(shards.file_bytes() < live * 5 / 4);
    assert!(shards.with_removed_names().is_empty() && !replica.has_pages_in_the_store());
    replica.restart();
}

#[test]
fn a_removed_name_is_remembered_until_its_file_is_rewritten() {
    let mut replica = Replica::new(MemoryStore::default(), FILES, 1);
    replica.change("ann", 999, true);
    replica.write(None).unwrap();
    // These move it to another page.
    (1..200).for_each(|chat| replica.change("ann", chat, true));
    replica.change("ann", 999, false);
    replica.change("ben", 0, false);
    replica.write(None).unwrap();
    replica.restart();
    assert!(replica.is_in_a_file(&topic(999)) && replica.is_in_a_file("ben"));
    replica.rewrite(replica.checkpoint.shards().with_removed_names());
    assert!(!replica.is_in_a_file(&topic(999)) && !replica.is_in_a_file("ben"));
    assert_eq!(replica.files().len(), 1);
    replica.restart();
}

#[test]
fn the_store_drops_its_pages_only_after_the_whole_conversion() {
    let home = tempfile::tempdir().unwrap();
    let store = SledStore::open(home.path().join("db"), 1 << 20).unwrap();
    let mut replica = Replica::new(store, BEFORE, 200);
    assert!(replica.files().is_empty());
    replica.apply(&PartitionCommand::RaiseVersion { to: FILES });
    replica.rewrite([shard_of("ann")]);
    (0..200).for_each(|chat| replica.change("ann", chat, false));
    replica.mark("ben", 3);
    replica.write(None).unwrap();
    replica.rows.rewrite().unwrap();
    replica.restart();

    replica.rewrite(replica.checkpoint.shards().unconverted());
    assert!(replica.rows.has_abandoned_rows());
    replica.rows.rewrite().unwrap();
    assert!(!replica.rows.has_abandoned_rows() && !replica.has_pages_in_the_store());
    replica.restart();
}

#[test]
fn a_power_loss_at_any_step_of_a_conversion_leaves_one_of_the_checkpoints() {
    for fails_disk in [true, false] {
        for allowed in 0.. {
            let store = MemoryStore::default();
            let left = Arc::new(AtomicUsize::new(usize::MAX));
            let failing = Failing {
                store: store.clone(),
                left: Arc::clone(&left),
            };
            let mut replica = Replica::new(failing, BEFORE, 5);
            let mut durable = replica.content();
            replica.apply(&PartitionCommand::RaiseVersion { to: FILES });
            if fails_disk {
                replica.disk.stop_after(allowed);
            } else {
                left.store(allowed as usize, Ordering::Relaxed);
            }
            let mut steps = (0..).zip([Some("ann"), None, Some("ben"), Some("ann")]);
            let result = steps.try_for_each(|(chat, user)| {
                replica.mark("ann", chat);
                replica.change("ben", chat, false);
                replica
                    .write(user.map(shard_of))
                    .map(|_| durable = replica.content())
            });
            store.power_loss(allowed as usize % 2);
            let found = Replica::open(Arc::new(store), replica.disk.power_loss(allowed)).unwrap();
            assert!(
                [durable, replica.content()].contains(&found.content()),
                "after {allowed} steps"
            );
            found.checkpoint.drop_replaced().unwrap();
            assert_eq!(
                found.files().len() + found.checkpoint.shards().unconverted().len(),
                16
            );
            if result.is_ok() {
                assert!(allowed > 3);
                break;
            }
        }
    }
}

#[test]
fn a_damaged_file_stops_a_start_but_a_running_replica_replaces_it() {
    for reason in ["missing", "truncated", "checksum"] {
        let mut replica = Replica::new(MemoryStore::default(), FILES, 5);
        let disk = replica.disk.clone();
        for path in replica.files() {
            match reason {
                "missing" => disk.remove(&path),
                "truncated" => disk.create(&path).map(drop),
                _ => disk.open(&path).unwrap().write_at(b"?", 30),
            }
            .unwrap();
        }
        replica.mark("ann", 0);
        replica.write(None).unwrap();
        let start = Replica::open(Arc::clone(&replica.rows), disk);
        let error = start.err().unwrap().to_string();
        assert!(
            error.contains("/memberships/raft-5-0-") && error.contains(reason),
            "{error}"
        );

        let shards = replica.checkpoint.shards().clone();
        if reason == "checksum" {
            assert_eq!(
                Shard::all().map(|it| shards.verify(it)).sum::<u64>(),
                shards.file_bytes()
            );
        }
        replica.rewrite(shards.find_lost().into_iter().map(|it| it.0));
        assert!(shards.find_lost().is_empty());
        replica.restart();
    }
}

#[test]
fn on_a_full_disk_a_rewrite_fails_alone_and_an_append_waits() {
    let mut replica = Replica::new(MemoryStore::default(), FILES, 5);
    let disk = replica.disk.clone();
    disk.set_capacity(0);
    replica.mark("ann", 0);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| replica.write(Some(shard_of("ann"))));
        std::thread::sleep(Duration::from_millis(300));
        assert!(!writing.is_finished());
        disk.set_capacity(1 << 20);
        assert!(!writing.join().unwrap().unwrap());
    });
    replica.restart();
}

#[test]
fn a_snapshot_goes_to_files_only_if_its_format_allows() {
    for format in [BEFORE, FILES] {
        let source = Replica::new(MemoryStore::default(), format, 200);
        let mut replica = Replica::new(MemoryStore::default(), format, 1);
        let mut staging = replica.checkpoint.stage(format).unwrap();
        for Row { key, value } in source.state.rows() {
            staging
                .put(vec![(key, value.unwrap().bytes().unwrap().into())])
                .unwrap();
        }
        staging.finish(meta(source.index)).unwrap();
        replica.checkpoint.install(staging).unwrap();
        replica.checkpoint.drop_replaced().unwrap();
        assert_eq!(replica.files().len(), source.files().len());
        assert_eq!(replica.has_pages_in_the_store(), format == BEFORE);
        assert_eq!(
            replica.checkpoint.shards().unconverted().is_empty(),
            format == FILES
        );
        assert_eq!(replica.reopened().unwrap().content(), source.content());
    }
}
