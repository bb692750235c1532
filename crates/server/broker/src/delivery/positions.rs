//! Tracks how far this node has delivered each partition's log.
//!
//! For each partition, `passed ≤ begun`. A new subscription starts after `begun`; progress reports rely on `passed`. What clients have acknowledged
//! is not known here.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use magpie_codec::TopicFilter;
use magpie_state::{PartitionId, Position, partitions_of};

/// Each partition's tail task writes its positions. Tasks that insert a subscription or report progress read them.
#[derive(Debug)]
pub(crate) struct TailPositions {
    by_partition: Vec<TailProgress>,
}

#[derive(Debug, Default)]
struct TailProgress {
    /// The entry that is being delivered, or was delivered last.
    begun: AtomicU64,
    /// Everything up to this entry was offered to the mailboxes.
    passed: AtomicU64,
}

/// Log indexes of the partitions that a filter can match, in order. The wildcard filters of a
/// round share them.
pub(crate) type Indexes = Arc<[(PartitionId, u64)]>;

impl TailPositions {
    pub(crate) fn new(partitions: u16) -> Self {
        let mut by_partition = Vec::new();
        by_partition.resize_with(usize::from(partitions), TailProgress::default);
        Self { by_partition }
    }

    /// How many partitions there are.
    pub(crate) fn partitions(&self) -> u16 {
        u16::try_from(self.by_partition.len()).expect("a number of partitions")
    }

    /// Marks the entry at `index` as begun. Call it before looking up the subscribers of any of its messages.
    pub(crate) fn begin(&self, partition: PartitionId, index: u64) {
        self.of(partition).begun.store(index, Ordering::SeqCst);
    }

    /// The last entry whose delivery has begun.
    pub(crate) fn last_begun(&self, partition: PartitionId) -> u64 {
        self.of(partition).begun.load(Ordering::SeqCst)
    }

    /// Marks everything up to `index` as offered.
    pub(crate) fn pass(&self, partition: PartitionId, index: u64) {
        debug_assert!(
            index <= self.last_begun(partition),
            "an entry is begun before it is passed"
        );
        self.of(partition).passed.store(index, Ordering::SeqCst);
    }

    /// The position up to which everything was offered to the mailboxes.
    pub(crate) fn passed(&self, partition: PartitionId) -> Position {
        Position::end_of(self.of(partition).passed.load(Ordering::SeqCst))
    }

    /// [`passed`](Self::passed) of every partition, in order.
    pub(crate) fn all_passed(&self) -> Vec<Position> {
        (0..self.partitions())
            .map(|partition| self.passed(PartitionId(partition)))
            .collect()
    }

    /// For each partition that the filter can match, the last entry whose delivery has begun, but no less than `at_least`.
    pub(crate) fn begun(&self, filter: &TopicFilter, at_least: &[(PartitionId, u64)]) -> Indexes {
        let begun = |partition: PartitionId| {
            let least = at_least.binary_search_by_key(&partition, |(of, _)| *of);
            let begun = self.last_begun(partition);
            (partition, begun.max(least.map_or(0, |at| at_least[at].1)))
        };
        partitions_of(filter, self.partitions())
            .map(begun)
            .collect()
    }

    fn of(&self, partition: PartitionId) -> &TailProgress {
        &self.by_partition[usize::from(partition.0)]
    }
}
