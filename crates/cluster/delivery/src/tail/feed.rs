//! An in-memory ring of the entries that a partition's local replica applied last.
//!
//! The feed connects Raft's apply to the tails, so that a reader that keeps up never reads the disk. It also tracks the readers' positions,
//! to hold back the purge of the log. Applying an entry never waits for a reader.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use magpie_failpoint::Size;
use magpie_partitions::Config;
use magpie_partitions::groups::Groups;
use magpie_partitions::replica_task::Partition;
use magpie_raft::{Observer, RaftGroup, RawAccess};
use magpie_state::control::ControlState;
use magpie_state::partition::{AppendAnswer, PartitionAnswer, PartitionState};
use magpie_state::{LogMessage, NodeId, PartitionId, Position};
use parking_lot::Mutex;

use super::entry::{self, Entry, Refused};

/// Maximum bytes of commands in a feed. A reader that is further behind reads the log.
const FEED_BYTES: Size<usize> = Size::new(8 << 20, "cache", 1000);
/// Entries older than this are kept only up to [`FEED_BYTES_ALWAYS`], so that memory use follows the load.
const FED_FOR: Duration = Duration::from_secs(5);
const FEED_BYTES_ALWAYS: usize = 512 << 10;
/// Minimum size that an entry counts for.
const ENTRY_BYTES_MIN: usize = 256;

/// The feed of one partition: written on apply, and read by the local tail and by the tails of nodes without a replica.
pub struct Feed {
    ring: Mutex<Ring>,
    /// The most bytes of commands in the ring.
    bytes_max: usize,
    /// The position of each reader. Entries that one has not read yet hold back the purge of the log.
    positions: Mutex<HashMap<u64, u64>>,
    next_reader: AtomicU64,
    hold: Arc<AtomicU64>,
    /// Set when the first replica starts. A tail is not filtered, because a message may be erased while it waits in a mailbox, and a node may
    /// have no replica. Its messages go only to inboxes, which check each one when they release it.
    pub(super) access: OnceLock<RawAccess>,
    /// Its routes tell which followers have subscribers.
    control: OnceLock<RaftGroup<ControlState>>,
    /// The last command that was [addressed](Self::address), and the only nodes that wait for it.
    addressed: Mutex<(Bytes, Vec<NodeId>)>,
}

#[derive(Default)]
struct Ring {
    entries: VecDeque<Entry>,
    /// When each entry was applied.
    applied_at: VecDeque<Instant>,
    bytes: usize,
    /// The ring has every applied entry with messages from this index on. 0: nothing was applied since the replica started.
    complete_from: u64,
}

/// The feeds of all partitions of a node, whether or not a replica is here now. Cheap to clone.
#[derive(Clone)]
pub struct Feeds {
    bytes_max: usize,
    by_partition: Arc<Mutex<HashMap<PartitionId, Arc<Feed>>>>,
}

impl Feeds {
    /// Feeds whose size suits the node's memory.
    pub fn new(config: &Config) -> Self {
        Self {
            bytes_max: config.buffer_bytes(FEED_BYTES.get(), config.partitions),
            by_partition: Arc::default(),
        }
    }

    pub(crate) fn of(&self, partition: PartitionId) -> Arc<Feed> {
        let mut feeds = self.by_partition.lock();
        let new = || Feed {
            bytes_max: self.bytes_max,
            ..Feed::default()
        };
        Arc::clone(feeds.entry(partition).or_insert_with(|| Arc::new(new())))
    }

    /// Empties the feed before a replica starts, because the replica will apply the entries after its checkpoint again.
    pub fn restart(&self, partition: PartitionId, groups: &Groups) -> Arc<Feed> {
        let feed = self.of(partition);
        if let Some(control) = groups.control() {
            feed.control.get_or_init(|| control.clone());
        }
        feed.clear(0);
        feed
    }
}

impl Default for Feed {
    fn default() -> Self {
        Self {
            ring: Mutex::default(),
            bytes_max: FEED_BYTES.get(),
            positions: Mutex::default(),
            next_reader: AtomicU64::new(0),
            hold: Arc::new(AtomicU64::new(u64::MAX)),
            access: OnceLock::new(),
            control: OnceLock::new(),
            addressed: Mutex::default(),
        }
    }
}

impl Observer<PartitionState> for Feed {
    fn started(&self, access: RawAccess) {
        self.access.get_or_init(|| access);
    }

    fn applied(&self, index: u64, command: &Bytes, answer: &PartitionAnswer) {
        let mut ring = self.ring.lock();
        if ring.complete_from == 0 {
            // Any first entry counts, with or without messages: a reader that starts here misses nothing.
            ring.complete_from = index;
        }
        if let PartitionAnswer::Append(AppendAnswer::Accepted(outcome)) = answer {
            debug_assert!(
                ring.entries.back().is_none_or(|last| last.index < index),
                "a feed is emptied before its replica applies entries again"
            );
            let entry = Entry {
                index,
                command: command.clone(),
                refused: Refused(outcome.skipped()),
                ordinals: None,
            };
            ring.push(entry, self.bytes_max);
        }
    }

    fn jumped(&self, to_index: u64) {
        self.clear(to_index + 1);
    }

    fn is_awaited_on(&self, follower: NodeId, command: &Bytes) -> bool {
        if let (addressed, nodes) = &*self.addressed.lock()
            && addressed == command
        {
            return nodes.contains(&follower);
        }
        self.control.get().is_none_or(|control| {
            entry::is_awaited(command, |topic| {
                control.with_state(|state| state.routes().nodes_for(topic).contains(&follower))
            })
        })
    }
}

/// The result of reading a feed from an index.
pub(super) enum Fed {
    /// The next entries. Any other entry up to `upto` has no messages.
    Entries { entries: Vec<Entry>, upto: u64 },
    /// Entries before this index are not in memory.
    Behind { complete_from: u64 },
}

impl Feed {
    /// Says that only these nodes wait for a command, before the leader proposes it. The other followers then get no notice of its commit.
    pub(crate) fn address(&self, command: Bytes, nodes: Vec<NodeId>) {
        *self.addressed.lock() = (command, nodes);
    }

    /// The lowest index that a reader has yet to read. It holds back the purge of the log.
    pub fn hold(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.hold)
    }

    /// Returns about `bytes_max` bytes of entries, starting at `from`. Read `applied` from the group before the call: only then is
    /// everything up to it guaranteed to have reached the feed.
    pub(super) fn read(&self, from: u64, applied: u64, bytes_max: usize) -> Fed {
        let ring = self.ring.lock();
        // The feed is empty since the replica started, so earlier entries are only in the log.
        let complete_from = match ring.complete_from {
            0 => applied + 1,
            complete_from => complete_from,
        };
        if from < complete_from {
            return Fed::Behind { complete_from };
        }
        debug_assert_eq!(ring.entries.len(), ring.applied_at.len());
        let start = ring.entries.partition_point(|entry| entry.index < from);
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in ring.entries.range(start..) {
            if bytes >= bytes_max {
                let upto = entry.index - 1;
                return Fed::Entries { entries, upto };
            }
            bytes += entry.command.len();
            entries.push(entry.clone());
        }
        let last = entries.last().map_or(0, |entry: &Entry| entry.index);
        Fed::Entries {
            upto: applied.max(last),
            entries,
        }
    }

    /// The messages at `positions` (ascending) that are still in memory, in order. Those that precede an erasure are left out: the feed cannot
    /// tell whether they are erased, because it may outlast the erasure.
    pub(crate) fn messages_at(
        &self,
        partition: PartitionId,
        replica: &Partition,
        positions: &[Position],
    ) -> Vec<LogMessage> {
        let mut found = Vec::with_capacity(positions.len());
        let erasure = replica.with_state(|it| it.pending_erasures().newest());
        let mut rest = &positions[positions.partition_point(|it| *it < erasure)..];
        while let Some(first) = rest.first() {
            let here = rest.partition_point(|position| position.index() == first.index());
            let (wanted, later) = rest.split_at(here);
            rest = later;
            let entry = {
                let ring = self.ring.lock();
                let at = ring
                    .entries
                    .binary_search_by_key(&first.index(), |it| it.index);
                at.ok().map(|at| ring.entries[at].clone())
            };
            if let Some(entry) = entry {
                entry::items_at(partition, &entry, wanted, &mut found);
            }
        }
        found
    }

    pub(super) fn add_reader(&self, position: u64) -> u64 {
        let reader = self.next_reader.fetch_add(1, Ordering::Relaxed);
        self.move_reader(reader, Some(position));
        reader
    }

    /// Records a reader's new position; `None` removes the reader.
    pub(super) fn move_reader(&self, reader: u64, position: Option<u64>) {
        let mut positions = self.positions.lock();
        match position {
            Some(position) => positions.insert(reader, position),
            None => positions.remove(&reader),
        };
        let lowest = positions
            .values()
            .min()
            .map_or(u64::MAX, |position| position + 1);
        self.hold.store(lowest, Ordering::Release);
    }

    fn clear(&self, complete_from: u64) {
        *self.ring.lock() = Ring {
            complete_from,
            ..Ring::default()
        };
    }
}

impl Ring {
    fn push(&mut self, entry: Entry, bytes_max: usize) {
        let now = Instant::now();
        self.bytes += weight(&entry);
        self.entries.push_back(entry);
        self.applied_at.push_back(now);
        while self.entries.len() > 1
            && (self.bytes > bytes_max
                || (self.bytes > FEED_BYTES_ALWAYS && now - self.applied_at[0] > FED_FOR))
        {
            self.applied_at.pop_front();
            if let Some(oldest) = self.entries.pop_front() {
                self.bytes -= weight(&oldest);
                self.complete_from = oldest.index + 1;
            }
        }
    }
}

fn weight(entry: &Entry) -> usize {
    entry.command.len().max(ENTRY_BYTES_MIN)
}
