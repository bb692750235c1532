//! Reads a partition's committed log in order, for delivery to this node's subscribers. The broker matches the messages to subscribers.
//!
//! A node with a replica reads the entries that it applies from a `feed`, or from the log on disk when it is behind. A node without one,
//! or whose replica is still being copied, reads from the leader over gRPC (`remote`, `serve`). Either way the position is an index of
//! the partition's log, so a tail resumes where it was when a replica is added, is removed, or installs a snapshot. A gap is never silent:
//! missing messages are reported to the broker at their place in the log order.

pub(crate) mod barrier;
mod entry;
mod feed;
mod interest;
mod reader;
mod remote;
mod serve;

use magpie_partitions::Partitions;
use magpie_partitions::interface::group_ids::group_of;
use magpie_state::{LogMessage, NodeId, PartitionId};
use magpie_task::Backoff;
use tokio::sync::watch;

pub(crate) use entry::Entry;
pub use feed::Feeds;
pub(crate) use interest::Interest;
pub(crate) use reader::{Read, Reader};
use remote::RemoteTail;

const LOG: &str = "magpie_cluster::tail";

/// The single consumer of a partition's log on this node.
pub struct Tail {
    partition: PartitionId,
    partitions: Partitions,
    feeds: Feeds,
    interest: Interest,
    source: Source,
    /// Index up to which everything was read into `ready`; `None` until the first source reports where it starts.
    position: Option<u64>,
    /// Index up to which everything handed out has been delivered to mailboxes.
    passed: watch::Sender<u64>,
    /// Batches and gaps that were read but not yet returned, oldest first.
    ready: std::collections::VecDeque<Tailed>,
    /// Changes when a local replica is added, has caught up, or is removed.
    moved: watch::Receiver<u64>,
    /// The end of a gap in the local log that is being filled from the leader.
    gap_upto: Option<u64>,
}

enum Source {
    None,
    Local(Reader),
    /// A remote tail, with the leader that serves it.
    Remote(Box<RemoteTail>, NodeId),
}

/// The next item of a tail.
pub enum Tailed {
    /// The messages of one entry; never empty.
    Batch(TailBatch),
    /// A gap, reported where its messages would have come.
    Lost(TailLost),
}

/// A range of the log that the replicas purged before this node read it. The messages that sessions need are kept, and can be
/// fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TailLost {
    /// The partition whose log has the gap.
    pub partition: PartitionId,
    /// Log index up to which everything was returned.
    pub after: u64,
    /// Log index up to which messages may be missing.
    pub upto: u64,
}

/// Messages of one log entry.
pub struct TailBatch {
    /// The partition whose log has the entry.
    pub partition: PartitionId,
    /// Log index of the entry, which is part of each message's position.
    pub index: u64,
    /// In the order in which they were committed.
    pub items: Vec<LogMessage>,
}

impl Tail {
    pub(crate) fn new(
        partition: PartitionId,
        partitions: Partitions,
        feeds: Feeds,
        interest: Interest,
        passed: watch::Sender<u64>,
    ) -> Self {
        Self {
            moved: partitions.groups.changed(),
            partition,
            partitions,
            feeds,
            interest,
            source: Source::None,
            position: None,
            passed,
            ready: Default::default(),
            gap_upto: None,
        }
    }

    /// Waits for the next entry with messages, or the next gap. Returns `None` when the node stops. A dedicated task calls this in a loop.
    pub async fn next(&mut self) -> Option<Tailed> {
        let stop = self.partitions.stop.clone();
        loop {
            while let Some(tailed) = self.ready.pop_front() {
                // New subscriptions begin after the outdated entries. A resumed session reads those
                // from a replica, which hides the erased messages.
                if let Tailed::Batch(batch) = &tailed
                    && self
                        .partitions
                        .outages()
                        .is_outdated(self.partition, batch.index)
                        .await
                {
                    continue;
                }
                return Some(tailed);
            }
            if let Some(position) = self.position {
                // The caller is asking for more, so it has delivered everything returned so far.
                self.passed
                    .send_if_modified(|passed| std::mem::replace(passed, position) != position);
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return None,
                () = self.read() => {}
            }
        }
    }

    /// Reports that the mailboxes have every message up to `index`, or know that it is lost. Wakes the tasks that wait for the tail to pass
    /// it.
    pub fn done(&mut self, index: u64) {
        let index = match self.position {
            // The entries read after the last batch had no messages for this node, so they are passed too.
            Some(position) if self.ready.is_empty() => position.max(index),
            _ => index,
        };
        self.passed
            .send_if_modified(|passed| std::mem::replace(passed, index) != index);
    }

    /// Reads from the current source, or finds a new one.
    async fn read(&mut self) {
        match &mut self.source {
            Source::None => self.find_source().await,
            Source::Local(reader) => {
                let read = tokio::select! {
                    read = reader.next() => read,
                    // The local replica may have been replaced. Find the source again, and keep the position.
                    _ = self.moved.changed() => Read::Stopped,
                };
                match read {
                    Read::Entries { entries, upto } => self.take(entries, upto),
                    Read::Gap { upto } => {
                        tracing::info!(target: LOG, partition = %self.partition, upto, "a snapshot skipped messages, reading them from the leader");
                        self.gap_upto = Some(upto);
                        self.source = Source::None;
                    }
                    Read::Stopped => self.source = Source::None,
                }
            }
            Source::Remote(remote, leader) => {
                let read = tokio::select! {
                    read = remote.next() => read,
                    () = self.partitions.groups.has_current(self.partition), if self.gap_upto.is_none() => None,
                    () = self.partitions.leaders.is_another(group_of(self.partition), *leader) => None,
                };
                match read {
                    Some(chunk) => self.take_chunk(chunk),
                    None => {
                        self.source = Source::None;
                        Backoff::Prompt.pause().await;
                    }
                }
            }
        }
    }

    async fn find_source(&mut self) {
        let partition = self.partition;
        let local = self.partitions.groups.current(partition);
        if let Some(group) = local.filter(|_| self.gap_upto.is_none()) {
            let feed = self.feeds.of(partition);
            let position = *self.position.get_or_insert_with(|| group.applied());
            self.source = Source::Local(Reader::new(group, feed, position));
            self.interest.set_local(partition, position);
            return;
        }
        let everything = self.gap_upto.is_some();
        if !everything {
            self.interest.set_remote(partition, 0, 0);
        }
        let from = self.position.map_or(0, |position| position + 1);
        let leaders = &self.partitions.leaders;
        let group = group_of(partition);
        let leader = leaders.leader(group);
        let elsewhere = leader.filter(|leader| *leader != self.partitions.local.node);
        // Only a leader on another node can be asked. If this node leads, a gap cannot be filled; if no leader is known, wait.
        if let Some(leader) = elsewhere {
            let calls = &self.partitions.calls;
            let interest = self.interest.clone();
            let opening = RemoteTail::open(calls, partition, leader, from, everything, interest);
            if let Some(remote) = opening.await {
                self.source = Source::Remote(Box::new(remote), leader);
                return;
            }
        } else if leader.is_some() && everything {
            self.give_up_gap();
            return;
        }
        let mut changes = leaders.changes();
        tokio::select! {
            () = changes.next() => {}
            _ = self.moved.changed() => {}
            () = Backoff::Prompt.pause() => {}
        }
    }

    /// Reports the gap as lost, because no replica can be asked for it.
    fn give_up_gap(&mut self) {
        if let Some(upto) = self.gap_upto.take() {
            self.lose(upto);
        }
    }

    fn take_chunk(&mut self, chunk: remote::Chunk) {
        if chunk.lost {
            self.lose(chunk.upto);
        }
        self.take(chunk.entries, chunk.upto);
        if self.gap_upto.is_some_and(|upto| chunk.upto >= upto) {
            self.gap_upto = None;
            self.source = Source::None;
        }
    }

    fn take(&mut self, entries: Vec<Entry>, upto: u64) {
        for entry in entries {
            let items = entry::items(self.partition, &entry);
            if !items.is_empty() {
                self.ready.push_back(Tailed::Batch(TailBatch {
                    partition: self.partition,
                    index: entry.index,
                    items,
                }));
            }
        }
        self.position = Some(self.position.unwrap_or(0).max(upto));
    }

    /// Queues the loss in log order. If it were reported later, the consumer would treat the messages after the gap as contiguous.
    fn lose(&mut self, upto: u64) {
        let after = self.position.unwrap_or(0);
        if upto > after {
            self.ready.push_back(Tailed::Lost(TailLost {
                partition: self.partition,
                after,
                upto,
            }));
            self.position = Some(upto);
        }
    }
}

#[cfg(test)]
mod tests;
