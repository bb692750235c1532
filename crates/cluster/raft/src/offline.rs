//! Replicas of groups that are not running: reads the one of a stopped node, and writes the first one of a restored cluster. Everything blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use magpie_state::{NodeId, Position, Row, Tables, Version};
use magpie_storage::{GroupId, Log, Purged, ReadOnlyLog};

use super::checkpoint::{Checkpoint, Staging, Stores};
use super::entry::{self, Membership, Payload, SnapshotMeta, StoredMembership, Vote};
use super::lineage::Lineage;
use super::log_store::{decode_committed, encode_vote};
use super::row::StoredRow;

/// Bytes of rows or entries that are read at a time.
const READ_BYTES: usize = 1 << 20;

/// A group's checkpoint and log in the data directory of a stopped node.
pub struct StoppedReplica {
    log: Arc<ReadOnlyLog>,
    group: GroupId,
    checkpoint: Checkpoint,
    /// The entries that belong to the checkpoint's history or continue it, committed or not.
    entries: Range<u64>,
    last: (u64, u64),
}

impl StoppedReplica {
    /// Opens a group's replica; `None` if the node has no data of it. An interrupted checkpoint is completed in the store, so pass a copy.
    ///
    /// # Errors
    /// The checkpoint cannot be read, or entries are missing between it and the log.
    pub fn open(
        log: Arc<ReadOnlyLog>,
        stores: &Stores,
        group: GroupId,
        tables: Tables,
    ) -> io::Result<Option<Self>> {
        let checkpoint = Checkpoint::open(stores, group, tables)?;
        let applied = checkpoint.meta().last_log_id;
        let applied = applied.map(|id| (entry::term_of(&id), id.index));
        let id_at = |index| Some((entry::term_of_tag(log.term(group, index)?), index));
        let mut entries = log.range(group);
        let next = applied.map_or(0, |(_, index)| index + 1);
        if entries.start > next {
            return Err(io::Error::other(
                "entries are missing between the checkpoint and the log; was the directory copied while its node ran?",
            ));
        }
        if entries.start < next && id_at(next - 1) != applied {
            // The node stopped while a snapshot replaced this log, whose uncommitted end may be from another history.
            let committed = log.committed(group).map(decode_committed).transpose()?;
            let committed_end = committed.map_or(0, |id| id.index + 1);
            entries.end = entries.end.min(next).min(committed_end);
        }
        let last = entries.clone().next_back().and_then(id_at).max(applied);
        Ok(last.map(|last| Self {
            log,
            group,
            checkpoint,
            entries,
            last,
        }))
    }

    /// The term and index of the last entry. Of a group's replicas, the one with the highest pair has every committed entry that any has.
    pub const fn last(&self) -> (u64, u64) {
        self.last
    }

    /// The index of the last entry that the checkpoint includes; 0 if there is no checkpoint.
    #[must_use]
    pub fn checkpointed(&self) -> u64 {
        self.checkpoint.meta().last_log_id.map_or(0, |id| id.index)
    }

    /// The indexes of the entries that the log still has.
    pub fn logged(&self) -> Range<u64> {
        self.entries.clone()
    }

    /// The voters after the last entry: one set, or two while the membership changes. A commit needs a majority of each.
    ///
    /// # Errors
    /// The log cannot read an entry.
    pub fn voters(&self) -> io::Result<Vec<BTreeSet<NodeId>>> {
        let mut membership = self.checkpoint.meta().last_membership.membership().clone();
        let is_command = |index| (self.log.term(self.group, index)).is_some_and(entry::is_command);
        let later = self.entries.start.max(self.checkpointed())..self.entries.end;
        for index in later.filter(|index| !is_command(*index)) {
            for entry in self.read(index..index + 1)? {
                let entry = entry::decode(entry.index, entry.term, entry.payload);
                if let Payload::Membership(newer) = entry.map_err(io::Error::other)?.payload {
                    membership = newer;
                }
            }
        }
        let sets = membership.get_joint_config().iter();
        Ok(sets
            .map(|voters| voters.iter().copied().map(NodeId).collect())
            .collect())
    }

    /// The index of the first committed entry of this replica that `other` lacks, if there is one.
    ///
    /// # Errors
    /// A checkpoint or a log cannot be read.
    pub fn first_missing_from(&self, other: &Self) -> io::Result<Option<u64>> {
        let fork = self.lineage()?.fork_index(&other.lineage()?);
        let first = fork.unwrap_or(other.last.1 + 1);
        let committed = self.log.committed(self.group).map(decode_committed);
        let committed = committed.transpose()?.map_or(0, |id| id.index);
        Ok((first <= committed.max(self.checkpointed())).then_some(first))
    }

    /// The lineage up to the last entry.
    fn lineage(&self) -> io::Result<Lineage> {
        let mut lineage = self.checkpoint.lineage()?;
        for index in lineage.last().map_or(0, |id| id.index + 1)..self.entries.end {
            for entry in self.read(index..index + 1)? {
                let entry = entry::decode(entry.index, entry.term, entry.payload);
                let entry = entry.map_err(io::Error::other)?;
                lineage.advance(entry.log_id, entry.payload.nonce());
            }
        }
        Ok(lineage)
    }

    /// The rows from which the checkpoint's state is loaded. Stop at the first error.
    pub fn rows(&self) -> impl Iterator<Item = io::Result<Row>> {
        self.checkpoint.state_rows(READ_BYTES)
    }

    /// Returns a function that reads a record of the checkpoint, if it has one at that position. Damage is an error of the kind
    /// `InvalidData`.
    pub fn records(&self) -> impl FnMut(Position) -> io::Result<Option<Bytes>> + use<> {
        let mut records = self.checkpoint.records();
        move |position| records.get(position)
    }

    /// Passes each command in the log from the index `from` on to `each`, with its index. The last ones may not have been committed.
    ///
    /// # Errors
    /// The log cannot read an entry, or `each` fails.
    pub fn for_each_command(
        &self,
        mut from: u64,
        each: &mut dyn FnMut(u64, Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        loop {
            let entries = self.read(from..self.entries.end)?;
            let Some(last) = entries.last() else {
                return Ok(());
            };
            from = last.index + 1;
            let mut commands = entries.into_iter().filter(|it| entry::is_command(it.term));
            commands.try_for_each(|it| each(it.index, it.payload))?;
        }
    }

    fn read(&self, range: Range<u64>) -> io::Result<Vec<magpie_storage::Entry>> {
        let entries = self.log.read(self.group, range, READ_BYTES);
        entries.map_err(io::Error::other)
    }
}

/// The only replica of a new group that begins with a state. It is written as a snapshot that the node has just received.
pub struct FirstReplica {
    group: GroupId,
    checkpoint: Checkpoint,
    staging: Staging,
}

impl FirstReplica {
    /// Begins a group of which the stores have no data.
    ///
    /// # Errors
    /// The store fails.
    pub fn begin(stores: &Stores, group: GroupId, tables: Tables) -> io::Result<Self> {
        let checkpoint = Checkpoint::open(stores, group, tables)?;
        Ok(Self {
            group,
            staging: checkpoint.stage(Version::NEWEST)?,
            checkpoint,
        })
    }

    /// Adds rows to the state.
    ///
    /// # Errors
    /// The store fails.
    pub fn put(&mut self, rows: Vec<StoredRow>) -> io::Result<()> {
        self.staging.put(rows)
    }

    /// Durably makes the rows the state at `index`, with `node` as the only voter. The group's first entry will follow that index.
    ///
    /// # Errors
    /// The store or the log fails.
    pub fn finish(mut self, log: &Log, node: NodeId, index: u64) -> io::Result<()> {
        const TERM: u64 = 1;
        let (voters, nodes) = (BTreeSet::from([node.0]), BTreeMap::from([(node.0, ())]));
        let membership = Membership::new(vec![voters], nodes).map_err(io::Error::other)?;
        let last_log_id = Some(entry::log_id(TERM, index));
        self.staging.finish(SnapshotMeta {
            last_log_id,
            last_membership: StoredMembership::new(last_log_id, membership),
        })?;
        self.checkpoint.install(self.staging)?;
        self.checkpoint.drop_replaced()?;

        let purged = Purged {
            index,
            term: TERM,
            note: Bytes::new(),
        };
        let (done, is_done) = mpsc::sync_channel(1);
        let vote = encode_vote(&Vote::new(TERM, node.0));
        // The log keeps the order, so the purge is durable when the vote is.
        log.purge(self.group, purged, |_| {})
            .and_then(|()| log.save_vote(self.group, vote, move |it| drop(done.send(it))))
            .map_err(io::Error::other)?;
        let saved = is_done.recv().map_err(io::Error::other)?;
        saved.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use magpie_storage::{Entry, MemoryStore, Options, RealDisk};

    use super::*;

    const GROUP: GroupId = GroupId(3);

    /// A replica whose checkpoint is at index 10 of term 1, and whose log has commands with these terms from `first` on. None of them is
    /// known to be committed.
    fn stopped(first: u64, terms: &[u64]) -> io::Result<StoppedReplica> {
        let stores = crate::tests::in_memory(MemoryStore::default());
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            segment_bytes: 64 << 10,
            ..Options::default()
        };
        let (log, _) = Log::open(dir.path(), options, RealDisk).unwrap();
        let replica = FirstReplica::begin(&stores, GROUP, Tables::NONE).unwrap();
        replica.finish(&log, NodeId(7), 10).unwrap();
        log.remove_group(GROUP, |_| {}).unwrap();
        let entries = (first..).zip(terms).map(|(index, term)| Entry {
            index,
            term: *term,
            payload: Bytes::from_static(b"command"),
        });
        log.append(GROUP, entries.collect(), |_| {}).unwrap();
        log.close();
        let log = Arc::new(ReadOnlyLog::open(dir.path()).unwrap());
        StoppedReplica::open(log, &stores, GROUP, Tables::NONE).map(Option::unwrap)
    }

    fn indexes(replica: &StoppedReplica) -> Vec<u64> {
        let mut indexes = Vec::new();
        let mut collect = |index: u64, _: Bytes| -> io::Result<()> {
            indexes.push(index);
            Ok(())
        };
        replica.for_each_command(0, &mut collect).unwrap();
        indexes
    }

    #[test]
    fn the_uncommitted_end_of_the_log_counts() {
        let replica = stopped(10, &[1, 1, 2]).unwrap();
        assert_eq!(replica.last(), (2, 12));
        assert_eq!(indexes(&replica), [10, 11, 12]);
        assert_eq!(replica.voters().unwrap(), [BTreeSet::from([NodeId(7)])]);
    }

    #[test]
    fn a_log_that_a_snapshot_has_overruled_does_not_count() {
        let replica = stopped(9, &[0, 0, 0]).unwrap();
        assert_eq!(replica.last(), (1, 10));
        assert!(indexes(&replica).is_empty());
    }

    #[test]
    fn a_gap_after_the_checkpoint_is_refused() {
        assert!(stopped(11, &[1]).is_ok());
        assert!(stopped(12, &[1]).is_err());
    }
}
