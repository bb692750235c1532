//! The state machine driver: applies committed entries, writes checkpoints, and installs snapshots.
//!
//! openraft calls it after the commit. It passes each answer to the [`Observer`] and then to the proposer, and does not know what a command
//! means. The state lives in memory behind a read-write lock. `apply` takes the write lock once per batch of entries, and a checkpoint
//! takes it only to collect the changed rows. Disk I/O runs on blocking threads, without that lock.

use std::io;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use magpie_failpoint::{Size, fail_point};
use magpie_state::{NodeId, Position, Row, RowValue, StateMachine};
use magpie_storage::GroupId;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{OptionalSend, alias};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use tokio::sync::{oneshot, watch};

use super::checkpoint::{
    self, Checkpoint, LatestMeta, Records, ShardChanges, Shards, Staging, Stores,
};
use super::entry::{LogId, Payload, Reply, SnapshotMeta, StoredMembership, Types};
use super::lineage::Lineage;
use super::log_store::LogStore;
use super::shard_rewrites::ShardRewrites;
use super::snapshot::{AllRows, SnapshotBody};
use super::stored::{RawAccess, ReadBack};
use super::turns::Turns;
use super::unread;
use super::unsaved::Unsaved;

/// The most entries applied under one write lock.
const APPLY_ENTRIES: usize = 512;
/// Bytes of rows read at a time while a state is loaded.
const LOAD_BYTES: usize = 1 << 20;
/// A checkpoint whose rows take this much memory keeps its [turn](Turns) until they are written.
const LARGE_BYTES: Size<usize> = Size::new(1 << 20, "cache", 1000);
/// How long a checkpoint waits on a full disk for space to be freed elsewhere; see [`AppliedState::wait_for_log`].
const FULL_DISK_WAIT: Duration = Duration::from_secs(5);

/// Observes what a group applies. Its methods run on the apply task: they must be short, must not block, and must not wait for a proposal.
pub trait Observer<M: StateMachine>: Send + Sync + 'static {
    /// Lets the observer read the commands that it has not kept from the log. Called before the first [`applied`](Self::applied).
    fn started(&self, _: RawAccess) {}

    /// Reports that the command at `index` was applied with `answer`. The state already includes it, but
    /// [`RaftGroup::applied`](super::RaftGroup::applied) does not yet.
    ///
    /// Each command is reported once and in order, except those that a snapshot [skips](Self::jumped). After a restart, the commands since
    /// the last checkpoint are reported again.
    fn applied(&self, index: u64, command: &Bytes, answer: &M::Answer);

    /// Reports that a snapshot was installed. The state now includes all entries through `to_index`, some of which were never passed to
    /// [`applied`](Self::applied).
    fn jumped(&self, to_index: u64);

    /// Whether anything on `follower` may wait for this command to be applied there, other than through a read index. If not, the follower
    /// may apply it up to one heartbeat interval later. The leader calls this while it replicates the command.
    fn is_awaited_on(&self, _follower: NodeId, _command: &Bytes) -> bool {
        true
    }
}

impl<M: StateMachine> Observer<M> for () {
    fn applied(&self, _: u64, _: &Bytes, _: &M::Answer) {}
    fn jumped(&self, _: u64) {}
}

/// Implements openraft's state machine traits for `M`. Clones share the state.
pub(super) struct Driver<M: StateMachine> {
    shared: Arc<AppliedState<M>>,
}

impl<M: StateMachine> Clone for Driver<M> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
        }
    }
}

/// A group's applied state and its checkpoint, shared by the driver, the group's handle and the RPC service.
pub(super) struct AppliedState<M: StateMachine> {
    state: RwLock<State<M>>,
    applied: watch::Sender<u64>,
    /// Changes with `state`, and is locked after it. Its readers need not wait for `apply`.
    pub(super) lineage: Arc<Mutex<Lineage>>,
    /// The callers of [`until`](Self::until). Locked after `state`.
    conditions: Mutex<Vec<Condition<M>>>,
    store: LogStore,
    /// Gives access to the checkpoint's records without its lock, which is held for long while a checkpoint is written.
    records: RwLock<Records>,
    /// The same for its shards.
    pub(super) shards: RwLock<Shards>,
    pub(super) shard_rewrites: ShardRewrites,
    /// The state machine's [purge bound](StateMachine::purge_bound) as of the last durable checkpoint.
    purge_bound: AtomicU64,
    /// See [`RaftGroup::set_archived`](crate::RaftGroup::set_archived).
    pub(super) archived: AtomicU64,
    /// The log is purged up to here without waiting for its size or age. See [`RaftGroup::discard`](crate::RaftGroup::discard).
    pub(super) discarded: AtomicU64,
    /// The number of snapshots installed since the group started.
    installs: AtomicU64,
    /// The log indexes that snapshots have skipped. It covers the last snapshot, and earlier ones whose range is not purged yet.
    snapshot_gap: Mutex<Range<u64>>,
    observer: Arc<dyn Observer<M>>,
    pub(super) checkpoint: checkpoint::CheckpointLock,
    pub(super) latest: LatestMeta,
    /// Whether the staging slot may have content. Locked while a snapshot is received and installed, because there is only one slot.
    pub(super) staging: Arc<tokio::sync::Mutex<bool>>,
    pub(super) turns: Arc<Turns>,
    /// Locked after `state`.
    pub(super) unsaved: Mutex<Unsaved>,
}

type Condition<M> = (fn(&M) -> bool, oneshot::Sender<()>);

struct State<M> {
    machine: M,
    /// Set when an unreadable command may have been applied in part. Such a state must not be checkpointed.
    is_broken: bool,
    /// The last applied entry.
    last: Option<LogId>,
    membership: StoredMembership,
}

impl<M> State<M> {
    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last,
            last_membership: self.membership.clone(),
        }
    }
}

impl<M: StateMachine> Driver<M> {
    /// Loads the last checkpoint. Blocks.
    pub(super) fn open(
        stores: &Stores,
        group: GroupId,
        store: LogStore,
        observer: Arc<dyn Observer<M>>,
        turns: Arc<Turns>,
    ) -> io::Result<Self> {
        let mut checkpoint = Checkpoint::open(stores, group, M::TABLES)?;
        let meta = checkpoint.meta().clone();
        let machine: M = load(&store, &mut checkpoint, None)?;
        checkpoint.raise_format(machine.format_of_rows());
        let applied = meta.last_log_id.map_or(0, |last| last.index);
        let latest = LatestMeta::default();
        latest.set(meta.clone());
        Ok(Self {
            shared: Arc::new(AppliedState {
                unsaved: Unsaved::new(store.free_space()).into(),
                store,
                records: RwLock::new(checkpoint.records()),
                shards: RwLock::new(checkpoint.shards().clone()),
                shard_rewrites: ShardRewrites::default(),
                purge_bound: AtomicU64::new(machine.purge_bound()),
                archived: AtomicU64::new(0),
                discarded: AtomicU64::new(0),
                installs: AtomicU64::new(0),
                snapshot_gap: Mutex::default(),
                state: RwLock::new(State {
                    machine,
                    is_broken: false,
                    last: meta.last_log_id,
                    membership: meta.last_membership,
                }),
                applied: watch::Sender::new(applied),
                lineage: Arc::new(checkpoint.lineage()?.into()),
                conditions: Mutex::default(),
                observer,
                checkpoint: Arc::new(tokio::sync::RwLock::new(checkpoint)),
                latest,
                // A crash may have left a snapshot that was never installed, or the rows that one replaced.
                staging: Arc::new(true.into()),
                turns,
            }),
        })
    }

    pub(super) fn shared(&self) -> &Arc<AppliedState<M>> {
        &self.shared
    }

    /// Copies the checkpoint of another replica in this process into the staging slot. Only tests pass a snapshot this way.
    async fn copy(
        &self,
        from: checkpoint::CheckpointLock,
    ) -> io::Result<(Staging, tokio::sync::OwnedMutexGuard<bool>)> {
        let receiving = Arc::clone(&self.shared.staging).lock_owned().await;
        let from = from.read_owned().await;
        let own = Arc::clone(&self.shared.checkpoint).read_owned().await;
        let store = self.shared.store.clone();
        magpie_task::spawn_blocking(move || {
            let mut staging = own.stage(from.format())?;
            let meta = from.meta().clone();
            let mut rows = AllRows::new(from, store, Box::new(()));
            while let Some(chunk) = rows.next()? {
                staging.put(chunk)?;
            }
            staging.finish(meta)?;
            Ok((staging, receiving))
        })
        .await
        .map_err(io::Error::other)?
    }
}

impl<M: StateMachine> AppliedState<M> {
    /// Reads the state under the read lock, which blocks the apply task.
    pub(super) fn with_state<R>(&self, read: impl FnOnce(&M) -> R) -> R {
        let state = self.state.read();
        read(&state.machine)
    }

    pub(super) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// See [`RaftGroup::until`](crate::RaftGroup::until).
    pub(super) async fn until(&self, holds: fn(&M) -> bool) {
        let (is_met, met) = oneshot::channel();
        self.conditions.lock().push((holds, is_met));
        self.test_conditions();
        // The sender is dropped when the condition holds.
        let _ = met.await;
    }

    fn test_conditions(&self) {
        let state = self.state.read();
        let mut conditions = self.conditions.lock();
        conditions.retain(|(holds, is_met)| !is_met.is_closed() && !holds(&state.machine));
    }

    /// The records of the last checkpoint.
    pub(super) fn records(&self) -> Records {
        self.records.read().clone()
    }

    /// The index up to which the log may be purged. Later entries are needed to restore the state.
    pub(super) fn purge_bound(&self) -> u64 {
        self.purge_bound.load(Ordering::Acquire)
    }

    /// The number of snapshots installed since the group started.
    pub(super) fn installs(&self) -> u64 {
        self.installs.load(Ordering::Acquire)
    }

    /// The indexes that count as applied through a snapshot, and not from the log. Empty if no snapshot was installed.
    pub(super) fn snapshot_gap(&self) -> Range<u64> {
        let gap = self.snapshot_gap.lock();
        gap.clone()
    }

    /// Records the indexes that a snapshot through `index` skips. Must be called before the applied index is raised.
    fn extend_snapshot_gap(&self, index: u64) {
        let from = *self.applied.borrow() + 1;
        let mut gap = self.snapshot_gap.lock();
        let is_purged = self.store.range().start >= gap.end;
        let from = if is_purged { from } else { from.min(gap.start) };
        *gap = from..index + 1;
    }

    /// See [`LogStore::has_disk_space`].
    pub(super) fn has_disk_space(&self) -> bool {
        self.store.has_disk_space()
    }

    /// See [`LogStore::unreadable`].
    pub(super) fn unreadable(&self) -> Option<Arc<str>> {
        self.store.unreadable()
    }

    /// Whether the state machine asks for an early checkpoint, for example to have rows copied out of the log. One is also due if the last has a
    /// damaged record that the state has deleted since: nothing repairs it, and every snapshot would fail on it.
    pub(super) fn wants_checkpoint(&self) -> bool {
        let records = self.records();
        self.with_state(|state| {
            let is_deleted = |position| !state.holds_record(position);
            magpie_failpoint::case!(
                "a damaged record is deleted",
                !records.damaged(1, is_deleted).is_empty()
            );
            state.wants_checkpoint() || !records.damaged(1, is_deleted).is_empty()
        })
    }

    /// Whether any entry was applied since the last checkpoint.
    pub(super) fn is_dirty(&self) -> bool {
        let index = self.latest.meta().last_log_id.map_or(0, |last| last.index);
        *self.applied.borrow() > index
    }

    fn write(&self) -> RwLockWriteGuard<'_, State<M>> {
        // The lock needs no poisoning: a panic in `apply` aborts the process, so no reader sees a half-applied state.
        self.state.write()
    }

    /// Waits until every entry applied so far is durable in the local log.
    ///
    /// Other nodes can form the quorum, so an entry may be applied before it is on this disk. If the node crashed with its checkpoint ahead
    /// of its log, openraft would purge the whole log up to the checkpoint at the next start. That would lose messages that this replica
    /// has nowhere else.
    ///
    /// On a full disk this wait could deadlock. The entries need space that only this checkpoint can free, because the log is never purged
    /// past the checkpoint, and the `Trim` that releases messages may be among those entries. So if no space appears for [`FULL_DISK_WAIT`]
    /// and the checkpoint would allow a further purge, the checkpoint goes first. The risk above then lasts until the entries are written
    /// to the freed segments. A checkpoint that would free nothing waits as long as the disk is full.
    async fn wait_for_log(&self) -> io::Result<()> {
        let mut flushed = pin!(self.store.flushed());
        loop {
            match tokio::time::timeout(FULL_DISK_WAIT, &mut flushed).await {
                Ok(flushed) => return flushed,
                Err(_) if self.store.is_disk_full() && self.would_free_log() => return Ok(()),
                Err(_) => {}
            }
        }
    }

    /// Whether a checkpoint of the current state would allow the log to be purged further.
    fn would_free_log(&self) -> bool {
        let index = |last: Option<LogId>| last.map_or(0, |last| last.index);
        let state = self.state.read();
        let bound = state.machine.purge_bound().min(index(state.last));
        drop(state);
        bound
            > self
                .purge_bound()
                .min(index(self.latest.meta().last_log_id))
    }

    async fn write_checkpoint(&self) -> io::Result<SnapshotMeta> {
        // Do most of the waiting before taking the lock, so that snapshots can still be sent and installed while the disk is full.
        self.wait_for_log().await?;
        let mut checkpoint = Arc::clone(&self.checkpoint).write_owned().await;
        let turn = self.turns.checkpoint().await;
        let (mut rows, changes, meta, lineage, purge_bound) = {
            let mut state = self.write();
            if state.is_broken {
                return Err(io::Error::other(
                    "cannot checkpoint a state with a partly applied command",
                ));
            }
            self.unsaved.lock().collect();
            checkpoint.raise_format(state.machine.format_of_rows());
            let changes = ShardChanges {
                edits: state.machine.take_edits(),
                rewrite: self.shard_rewrites.pop(&state.machine),
            };
            let rows = state.machine.take_changed();
            let lineage = self.lineage.lock().clone();
            (
                rows,
                changes,
                state.meta(),
                lineage,
                state.machine.purge_bound(),
            )
        };
        let _turn = turn.filter(|_| rows.iter().map(row_bytes).sum::<usize>() >= LARGE_BYTES.get());
        self.wait_for_log().await?;
        let store = self.store.clone();
        let meta = magpie_task::spawn_bulk(move || {
            if store.may_store_lineage() {
                checkpoint.put_lineage(&lineage)?;
            }
            // Rows copied from the log are keyed by position, so this order reads the log sequentially.
            rows.sort_unstable_by(|a, b| a.key.cmp(&b.key));
            let mut log = ReadBack::<M>::new(store);
            let mut read_back = |position: Position| log.record(position);
            checkpoint
                .write(rows, changes, meta.clone(), &mut read_back)
                .map(|()| meta)
        })
        .await
        .map_err(io::Error::other)??;
        self.unsaved.lock().save();
        // Raise the bound only after the write: the log may drop only what the checkpoint has on disk.
        self.purge_bound.store(purge_bound, Ordering::Release);
        self.latest.set(meta.clone());
        Ok(meta)
    }
}

impl<M: StateMachine> RaftStateMachine<Types> for Driver<M> {
    type SnapshotData = SnapshotBody;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.shared.write();
        Ok((state.last, state.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: futures::Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let shared = &*self.shared;
        let mut entries = pin!(unread::read(&shared.store, entries).fuse());
        while let Some(first) = entries.next().await {
            // `ready_chunks` would allocate the largest batch for every commit.
            let ready = std::iter::from_fn(|| entries.next().now_or_never().flatten());
            let batch = Vec::from_iter([first].into_iter().chain(ready).take(APPLY_ENTRIES));
            let mut done = Vec::with_capacity(batch.len());
            let mut bytes = 0;
            let mut failed = None;
            let mut state = shared.write();
            for item in batch {
                let (entry, responder) = match item {
                    Ok(item) => item,
                    Err(error) => {
                        failed = Some(error);
                        break;
                    }
                };
                let index = entry.log_id.index;
                let nonce = entry.payload.nonce();
                let answer = match entry.payload {
                    Payload::Blank(_) => None,
                    Payload::Unread => unreachable!("placeholders are replaced above"),
                    Payload::Normal(command) => {
                        bytes += command.0.len() as u64;
                        let answer = state.machine.apply(index, &command.0);
                        if let Some(unreadable) = M::unreadable(&answer) {
                            state.is_broken = true;
                            let entry = format!("entry {index}");
                            failed = Some(shared.store.mark_unreadable(entry, unreadable));
                            break;
                        }
                        Some((command.0, answer))
                    }
                    Payload::Membership(membership) => {
                        state.membership = StoredMembership::new(Some(entry.log_id), membership);
                        None
                    }
                };
                state.last = Some(entry.log_id);
                shared.lineage.lock().advance(entry.log_id, nonce);
                done.push((index, answer, responder));
            }
            let row_bytes_max = state.machine.row_bytes_max();
            shared.unsaved.lock().apply(bytes, row_bytes_max);
            drop(state);
            fail_point!(
                "applied",
                done.iter()
                    .filter_map(|(_, answer, _)| Some(&answer.as_ref()?.0))
            );
            for (index, answer, _) in &done {
                if let Some((command, answer)) = answer {
                    shared.observer.applied(*index, command, answer);
                }
            }
            // Call the observer before publishing the index, so that a reader that sees the index also finds the entry.
            if let Some((last, ..)) = done.last() {
                shared.applied.send_replace(*last);
            }
            for (_, answer, responder) in done {
                if let Some(responder) = responder {
                    responder.send(match answer {
                        Some((_, answer)) => Reply::new(answer),
                        None => Reply::empty(),
                    });
                }
            }
            shared.test_conditions();
            if let Some(error) = failed {
                return Err(error);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, body: SnapshotBody) -> io::Result<()> {
        let staged = match body {
            SnapshotBody::Staged(staged) => staged,
            // This is our own checkpoint, which was loaded at start.
            SnapshotBody::Checkpoint(own) if Arc::ptr_eq(&own, &self.shared.checkpoint) => {
                return Ok(());
            }
            SnapshotBody::Checkpoint(other) => Box::new(self.copy(other).await?),
        };
        let mut checkpoint = Arc::clone(&self.shared.checkpoint).write_owned().await;
        let has_state = self.shared.state.read().last.is_some();
        let turn = if has_state {
            Some(self.shared.turns.install().await)
        } else {
            None
        };
        let shared = Arc::clone(&self.shared);
        let (machine, lineage, checkpoint, receiving) = magpie_task::spawn_blocking(move || {
            let (mut staging, receiving) = *staged;
            let machine: M = load(&shared.store, staging.checkpoint(), Some(&shared))?;
            checkpoint.install(staging)?;
            Ok::<_, io::Error>((machine, checkpoint.lineage()?, checkpoint, receiving))
        })
        .await
        .map_err(io::Error::other)??;
        let meta = checkpoint.meta().clone();
        let index = meta.last_log_id.map_or(0, |last| last.index);
        let shared = &self.shared;
        magpie_failpoint::case!("a snapshot is installed");
        shared.extend_snapshot_gap(index);
        *shared.records.write() = checkpoint.records();
        *shared.shards.write() = checkpoint.shards().clone();
        shared
            .purge_bound
            .store(machine.purge_bound(), Ordering::Release);
        let replaced = {
            let mut state = shared.write();
            *shared.lineage.lock() = lineage;
            *shared.unsaved.lock() = Unsaved::new(shared.store.free_space());
            let installed = State {
                machine,
                is_broken: false,
                last: meta.last_log_id,
                membership: meta.last_membership.clone(),
            };
            std::mem::replace(&mut *state, installed)
        };
        // Count after replacing the state, so that a reader of the old state sees the count change.
        shared.installs.fetch_add(1, Ordering::AcqRel);
        self.shared.latest.set(meta);
        self.shared.observer.jumped(index);
        self.shared.applied.send_replace(index);
        self.shared.test_conditions();
        fail_point!("snapshot.installed", [index.to_le_bytes()]);
        tracing::info!(group = %shared.store.group(), index, "snapshot installed");
        // Drop the old rows last, so that a reader that finds rows missing also sees the changed count.
        // That can take longer than the sender waits. After a failure, `upkeep` tries again.
        drop(magpie_task::spawn_blocking(move || {
            drop((replaced, turn));
            let mut is_used = receiving;
            *is_used = checkpoint.drop_replaced().is_err();
        }));
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<alias::SnapshotOf<Types, SnapshotBody>>> {
        let meta = self.shared.latest.meta();
        Ok(meta.last_log_id.is_some().then(|| openraft::Snapshot {
            meta,
            snapshot: SnapshotBody::Checkpoint(Arc::clone(&self.shared.checkpoint)),
        }))
    }
}

impl<M: StateMachine> RaftSnapshotBuilder<Types> for Driver<M> {
    type SnapshotData = SnapshotBody;

    async fn build_snapshot(&mut self) -> io::Result<alias::SnapshotOf<Types, SnapshotBody>> {
        let meta = self.shared.write_checkpoint().await?;
        Ok(openraft::Snapshot {
            meta,
            snapshot: SnapshotBody::Checkpoint(Arc::clone(&self.shared.checkpoint)),
        })
    }
}

/// About the memory of a row that a checkpoint has collected.
fn row_bytes(row: &Row) -> usize {
    let value_bytes = match &row.value {
        Some(RowValue::Bytes(value)) => value.len(),
        _ => 0,
    };
    size_of::<Row>() + row.key.len() + value_bytes
}

/// Builds a state machine from a checkpoint, without reading its payload files. It shares what it
/// can with the state that it is going to replace. Blocks.
fn load<M: StateMachine>(
    store: &LogStore,
    checkpoint: &mut Checkpoint,
    replaced: Option<&AppliedState<M>>,
) -> io::Result<M> {
    let mut machine = M::load_with(|machine| {
        checkpoint.load(LOAD_BYTES, &mut |row| {
            let sharing = replaced.map(|it| (it, row.key.clone()));
            let loaded = machine.load(row);
            loaded.map_err(|error| store.mark_unreadable("a row of the state", error))?;
            if let Some((replaced, key)) = sharing {
                replaced.with_state(|old| machine.share_row(&key, old));
            }
            Ok(())
        })
    })?;
    // The loaded rows are already on disk, so they do not count as changed.
    machine.take_changed();
    Ok(machine)
}
