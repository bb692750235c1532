//! Estimates the memory that a restore and its first node need, before either has loaded all partitions.
//!
//! No format records that figure, and the size of the rows says little about it. So the rows are
//! loaded in slices, which are measured as a node measures its replicas, and then dropped.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use magpie_partitions::index::{MESSAGE_BYTES, topic_memory};
use magpie_state::control::MemoryOffer;
use magpie_state::partition::{MemoryWeights, PartitionState};
use magpie_state::{Archived, Row, StateMachine as _};

/// The memory of a process besides its states: the program, its caches and its buffers.
const BASE_BYTES: u64 = 128 << 20;
/// The states' own estimates leave out some tables. They are raised by this fraction.
const MARGIN_DIVISOR: u64 = 8;
/// The memory of a row that is being written, besides its key and its value.
const ROW_BYTES: u64 = 128;
/// A slice ends after this many bytes of rows.
const SLICE_BYTES: u64 = 4 << 20;

/// The estimated memory of some Raft groups on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryNeed {
    /// Their states, and the indexes of their queued messages.
    data_bytes: u64,
    /// The rows of the largest group. They are in memory beside the states while they are written.
    rows_bytes: u64,
}

impl MemoryNeed {
    /// The memory without which the system may kill the restore or the first node.
    pub const fn required_bytes(self) -> u64 {
        BASE_BYTES + self.data_bytes + self.data_bytes / MARGIN_DIVISOR + self.rows_bytes
    }

    /// The memory limit below which the first node refuses growth while it has all partitions.
    pub fn unrestricted_bytes(self) -> u64 {
        MemoryOffer::limit_for(self.data_bytes)
    }

    pub(crate) const fn of_control(data_bytes: u64) -> Self {
        Self {
            data_bytes,
            rows_bytes: data_bytes,
        }
    }

    /// The need of a node that has the groups of both.
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            data_bytes: self.data_bytes + other.data_bytes,
            rows_bytes: self.rows_bytes.max(other.rows_bytes),
        }
    }
}

/// Measures one partition. It holds one slice of the state, and a hash of each queued topic.
#[derive(Default)]
pub(crate) struct Gauge {
    slice: PartitionState,
    /// The part of `rows_bytes` that is in `slice`.
    slice_bytes: u64,
    rows_bytes: u64,
    /// The memory of the earlier slices.
    state_bytes: u64,
    messages: u64,
    topics: HashSet<u64>,
    topics_bytes: u64,
}

impl Gauge {
    /// Adds a row. For that of a message, the value is ignored; pass it to [`record`](Self::record).
    pub(crate) fn row(&mut self, key: &[u8], value: &[u8]) {
        if PartitionState::message_of_row(key).is_some() {
            self.messages += 1;
            self.rows_bytes += ROW_BYTES;
            return;
        }
        let bytes = ROW_BYTES + (key.len() + value.len()) as u64;
        self.rows_bytes += bytes;
        self.slice_bytes += bytes;
        // The restore reports an invalid row when it loads the whole state.
        let _ = self.slice.load(Row {
            key: key.to_vec(),
            value: Some(value.to_vec().into()),
        });
        if self.slice_bytes >= SLICE_BYTES {
            self.state_bytes = self.state_bytes();
            self.slice = PartitionState::default();
            self.slice_bytes = 0;
        }
    }

    /// Adds the topic of a queued message. A message may be passed more than once.
    pub(crate) fn record(&mut self, record: &[u8]) {
        let topic = Archived::of_record(record).map_or(&[][..], |it| it.topic);
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(topic);
        if self.topics.insert(hash) {
            self.topics_bytes += topic_memory(topic.len());
        }
    }

    /// The memory of the state that the rows so far add up to.
    pub(crate) fn state_bytes(&self) -> u64 {
        self.state_bytes + self.slice.memory_by(&MemoryWeights::CURRENT).total()
    }

    /// The result, by the rows alone.
    pub(crate) fn need(&self) -> MemoryNeed {
        self.need_with(self.state_bytes(), self.messages)
    }

    /// The result for a `state` that has also applied the entries after the rows.
    pub(crate) fn need_of(&self, state: &PartitionState) -> MemoryNeed {
        let state_bytes = state.memory_by(&MemoryWeights::CURRENT).total();
        self.need_with(state_bytes, state.kept().held().count() as u64)
    }

    const fn need_with(&self, state_bytes: u64, messages: u64) -> MemoryNeed {
        MemoryNeed {
            data_bytes: state_bytes + messages * MESSAGE_BYTES + self.topics_bytes,
            rows_bytes: self.rows_bytes,
        }
    }
}
