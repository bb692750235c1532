//! Reads a local replica's applied entries in order: from the feed while it keeps up, and otherwise from the log on disk.

use std::sync::Arc;

use magpie_failpoint::Size;
use magpie_raft::RaftGroup;
use magpie_state::partition::{PartitionState, Skip};
use tokio::sync::watch;

use super::entry::{Entry, Refused};
use super::feed::{Fed, Feed};

const LOG: &str = "magpie_cluster::tail::reader";

/// Approximate size of one read.
const READ_BYTES: Size<usize> = Size::new(1 << 20, "log read", 300);

/// The result of a read.
pub(crate) enum Read {
    /// The next entries. Any other entry up to `upto` has no messages.
    Entries { entries: Vec<Entry>, upto: u64 },
    /// Entries up to this index are not in this replica's log: they were purged, or skipped by a snapshot.
    Gap { upto: u64 },
    /// The replica has stopped, or its log is unreadable.
    Stopped,
}

/// A cursor into a local replica's log. It holds back the purge of unread entries until it is dropped.
pub(crate) struct Reader {
    group: RaftGroup<PartitionState>,
    feed: Arc<Feed>,
    applied: watch::Receiver<u64>,
    id: u64,
    /// Everything up to here was read.
    position: u64,
}

impl Reader {
    pub(crate) fn new(group: RaftGroup<PartitionState>, feed: Arc<Feed>, position: u64) -> Self {
        let id = feed.add_reader(position);
        Self {
            applied: group.watch_applied(),
            group,
            feed,
            id,
            position,
        }
    }

    /// Index up to which everything was read.
    pub(crate) const fn position(&self) -> u64 {
        self.position
    }

    /// Index up to which the replicas may purge their logs.
    pub(crate) fn trimmed(&self) -> u64 {
        self.group.with_state(PartitionState::trimmed)
    }

    /// Waits for the next entries, or the next gap.
    pub(crate) async fn next(&mut self) -> Read {
        loop {
            let applied = *self.applied.borrow_and_update();
            match self.feed.read(self.position + 1, applied, READ_BYTES.get()) {
                Fed::Entries { entries, upto } if upto > self.position => {
                    self.move_to(upto);
                    return Read::Entries { entries, upto };
                }
                Fed::Entries { .. } => {
                    if !self.more_applied().await {
                        return Read::Stopped;
                    }
                }
                Fed::Behind { complete_from } => return self.read_log(complete_from).await,
            }
        }
    }

    async fn read_log(&mut self, end: u64) -> Read {
        let from = self.position + 1;
        let Some(&access) = self.feed.access.get() else {
            return Read::Stopped;
        };
        let range = match self
            .group
            .read_log(access, from..end, READ_BYTES.get())
            .await
        {
            Ok(range) => range,
            Err(error) => {
                tracing::error!(target: LOG, group = %self.group.group().0, %error, "cannot read the log");
                return Read::Stopped;
            }
        };
        let readable_from = self.group.with_state(PartitionState::readable_from);
        let first = range.first.max(readable_from);
        if first > from {
            // The gap covers only what both the log and the feed lack. The next read continues after it.
            return Read::Gap {
                upto: first.min(end) - 1,
            };
        }
        let entries: Vec<Entry> = self.group.with_state(|state| {
            let kept = range.commands.into_iter().filter_map(|(index, command)| {
                let refused = match state.skip(index) {
                    Skip::Whole => return None,
                    Skip::Nothing => Vec::new(),
                    Skip::Records(ordinals) => ordinals.to_vec(),
                };
                Some(Entry {
                    index,
                    command,
                    refused: Refused(refused),
                    ordinals: None,
                })
            });
            kept.collect()
        });
        let upto = range.next.max(from) - 1;
        if upto < from {
            // The log ends before the feed begins, which happens while a replica starts.
            if !self.more_applied().await {
                return Read::Stopped;
            }
            return Read::Entries {
                entries: Vec::new(),
                upto: self.position,
            };
        }
        self.move_to(upto);
        Read::Entries { entries, upto }
    }

    /// Skips a gap that ends at `upto`.
    pub(crate) fn pass_over(&mut self, upto: u64) {
        self.move_to(self.position.max(upto));
    }

    /// Waits until more entries are applied; returns false when the replica stops. The `applied` channel outlives the group, so waiting on
    /// it alone would never end.
    async fn more_applied(&mut self) -> bool {
        tokio::select! {
            biased;
            () = self.group.stopped() => false,
            changed = self.applied.changed() => changed.is_ok(),
        }
    }

    fn move_to(&mut self, position: u64) {
        debug_assert!(position >= self.position, "a reader returns no entry twice");
        self.position = position;
        self.feed.move_reader(self.id, Some(position));
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.feed.move_reader(self.id, None);
    }
}
