//! The replicated state machine of one partition. Every replica applies the partition's committed commands here, in log order.
//!
//! The state holds the sequence numbers of the streams that write to the partition, and the sessions of its client ids. For its topics it
//! holds retained and scheduled messages, inbound QoS 2 Packet Identifiers, idempotency keys, fences and share groups. Applying is deterministic: it uses
//! no clock, no I/O and nothing specific to the node.
//!
//! Other messages are not in the state. They stay in the log, from which tails deliver them. The state records only which of them a reader
//! must [skip](PartitionState::skip), and which are [kept](PartitionState::kept) after the log is trimmed.
//!
//! Each subject has a table, such as [`Sessions`] or [`Outbox`], with its own queries and rules.
//! [`PartitionState`] dispatches the commands, and lends the tables to readers. A rule gets any
//! other table as an argument. The rules for messages and for topic memberships need several, so
//! they belong to `MessageHandler` and `MembershipHandler`, which borrow only those.

mod archive;
mod batches;
pub(crate) mod chats;
mod command;
mod erasures;
mod events;
pub(crate) mod limits;
mod messages;
mod outbox;
mod queue;
mod restore;
mod rows;
mod sessions;
mod share_groups;
mod takeovers;

use std::collections::HashSet;

use bytes::Bytes;
use magpie_codec::PacketId;
use magpie_failpoint::{Exempt, exempt};

use self::archive::history_quota::HistoryQuota;
use self::batches::skipped::Skipped;
use self::batches::streams::Streams;
use self::erasures::copy_topics::CopyTopics;
use self::messages::expiries::Expiries;
use self::messages::keys::Keys;
use self::messages::received::Received;
use self::messages::retained_order::Clearings;
use self::rows::table;
use self::takeovers::fences::Fences;
use self::takeovers::predecessors::Predecessors;
use crate::machine::CHANGED_MAX;
use crate::{
    ClientId, DecodeError, Epoch, Erasures, NodeIncarnation, PartitionId, Position, Row, RowEdits,
    Shard, StateMachine, Tables, Version,
};
pub use archive::awaited_history::AwaitedHistory;
pub use archive::history::{
    DISORDER_MS_MAX, HistoryCommand, HistoryExtent, HistoryFloor, HistoryGap, HistoryState,
};
pub use archive::qos0::Periods;
pub use archive::series::SeriesSpec;
pub use archive::sinks::{
    SinkCommand, SinkCursor, SinkOmissions, SinkProgress, SinkRule, SinkRules, SinkStep,
    SinkWindow, Sinks,
};
pub use batches::append::Append;
pub use batches::skipped::Skip;
pub use batches::streams::ANSWERS_KEPT;
pub use chats::memberships::{Backfill, BackfillStep, TopicMemberships};
pub use chats::push::{
    OpenRound, PushCursor, PushCursors, PushStep, QUEUED_WITHDRAWALS_MAX, QueuedWithdrawal,
};
pub use command::answer::{
    AppendAnswer, Attached, Outcome, PartitionAnswer, Rejection, Superseded,
};
pub use command::{
    Assignment, GroupAssignments, OrderedAssignments, PartitionCommand, TopicAssignments,
};
pub use erasures::known::{DigestFilter, KnownErasures};
pub use erasures::record::{ErasureRecord, RecordLimits};
pub use erasures::tally::{ErasureSums, ErasureTally};
pub use erasures::{ERASURE_BYTES_MAX, ErasureProgress, PendingErasure, PendingErasures};
pub use events::connections::{Connections, connection_topic};
pub use limits::PartitionLimits;
pub use limits::memory::StateMemory;
pub use limits::memory_share::MemoryShare;
pub use limits::reserve::light_amount_max;
pub use limits::usage::{HeavyUser, SharedLimit};
pub use limits::weights::MemoryWeights;
pub use messages::received::retry_digest;
pub use messages::retained::{Retained, RetainedMessages};
pub use messages::scheduled::{Schedule, Scheduled};
pub use outbox::numbers::OutboxNumbers;
pub use outbox::{Outbox, OutboxBatch};
pub use queue::index_refusal::IndexRequest;
pub use queue::kept::Kept;
pub use queue::queueable::{LogMessages, Queueable, Sender, archivable, for_each_burst, queueable};
pub use restore::Restore;
pub use restore::split::Split;
pub use rows::digest::Digest;
pub use sessions::stored::{SessionSummary, StoredSession};
pub use sessions::{
    FilterShape, FilterSummary, HashedTopic, InflightSearch, Loss, LowestNeed, Need, NeedsByFilter,
    NeedsRevision, NewestMessage, QueuedMessage, Recipient, Recipients, Sessions, TICK_MS_MAX,
    Tally, is_subscribed,
};
pub use share_groups::{
    ASSIGNMENT_BYTES, Assigned, DeadLetter, DeadLetters, LETTERS_IN_A_ROW_MAX, LetterCommand,
    ShareGroup, ShareGroups, ShareMember, ShareMemberId, Unfinished,
};

/// The state of one partition, of which each replica has a copy.
///
/// The functions that visit all tables name every field, without `..`. A new table therefore does
/// not compile until it has a decision on its rows, its memory, its timers, the end of a node, the
/// erasure of a user, a restore and a split.
#[derive(Debug, Default)]
pub struct PartitionState {
    streams: Streams,
    sessions: Sessions,
    received: Received,
    keys: Keys,
    events: events::Events,
    push_cursors: PushCursors,
    fences: Fences,
    predecessors: Predecessors,
    connections: Connections,
    share_groups: ShareGroups,
    skipped: Skipped,
    retained: RetainedMessages,
    clearings: Clearings,
    scheduled: Schedule,
    expiries: Expiries,
    outbox: Outbox,
    kept: Kept,
    erasures: PendingErasures,
    copy_topics: CopyTopics,
    erasure_record: ErasureRecord,
    history: HistoryState,
    history_quota: HistoryQuota,
    sinks: Sinks,
    topic_memberships: TopicMemberships,
    limits: PartitionLimits,
    version: Version,
    /// The last digest that this replica has computed since it started. It is not stored.
    digest: Option<Digest>,
    /// Keys of rows changed since the last checkpoint. Share groups add their new rows only when the
    /// next one begins.
    changed: HashSet<Vec<u8>, foldhash::fast::FixedState>,
}

impl PartitionState {
    /// The sessions of this partition's client ids.
    pub const fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// The topic memberships of this partition's users.
    pub const fn memberships(&self) -> &TopicMemberships {
        &self.topic_memberships
    }

    /// The share groups, with their members and assignments.
    pub const fn share_groups(&self) -> &ShareGroups {
        &self.share_groups
    }

    /// The retained messages of this partition's topics.
    pub const fn retained(&self) -> &RetainedMessages {
        &self.retained
    }

    /// The scheduled messages that are not published yet.
    pub const fn schedule(&self) -> &Schedule {
        &self.scheduled
    }

    /// The messages that are still needed after the log was [trimmed](Self::trimmed).
    pub const fn kept(&self) -> &Kept {
        &self.kept
    }

    /// The records that are queued for other partitions.
    pub const fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// The history rules that are in force here.
    pub const fn history(&self) -> &HistoryState {
        &self.history
    }

    /// The sinks that are in force here.
    pub const fn sinks(&self) -> &Sinks {
        &self.sinks
    }

    /// The erasures that some replica has not completed.
    pub const fn pending_erasures(&self) -> &PendingErasures {
        &self.erasures
    }

    /// The index of the pending erasures, by which every reader of the log, the kept rows or the
    /// history files must filter.
    pub const fn erasures(&self) -> &Erasures {
        self.erasures.index()
    }

    /// The record of the completed erasures.
    pub const fn erasure_record(&self) -> &ErasureRecord {
        &self.erasure_record
    }

    /// The queries for push events.
    pub const fn recipients(&self) -> Recipients<'_> {
        Recipients {
            sessions: &self.sessions,
            history: &self.history,
        }
    }

    /// The records that a reader of the log must skip in the applied entry `index`.
    pub fn skip(&self, index: u64) -> Skip<'_> {
        self.skipped.at(index)
    }

    /// The first log index that may be read. Below it, the state has [forgotten](PartitionCommand::ForgetSkipped) which records to skip.
    pub const fn readable_from(&self) -> u64 {
        self.skipped.from()
    }

    /// Each fence with its client, its epoch, and the node incarnation that can lower it.
    pub fn fences(&self) -> impl Iterator<Item = (ClientId, Epoch, NodeIncarnation)> + '_ {
        self.fences.all()
    }

    /// The connections that were taken over and have not detached yet.
    pub fn predecessors(&self) -> impl Iterator<Item = (&ClientId, Superseded)> {
        self.predecessors.all()
    }

    /// Whether any client is still attached through this node incarnation.
    pub fn holds_connections(&self, stream: NodeIncarnation) -> bool {
        self.sessions
            .cohorts
            .streams()
            .any(|holder| holder == stream)
    }

    /// This partition's id and the number of partitions, once [configured](PartitionCommand::Configure).
    pub const fn configured(&self) -> Option<(PartitionId, u16)> {
        self.outbox.configured()
    }

    /// The limits that a leader last committed.
    pub const fn limits(&self) -> PartitionLimits {
        self.limits
    }

    /// The data format of this partition. It alone decides how `apply` treats a record and how rows are written. If the binary's version
    /// did, replicas would diverge during an upgrade.
    pub const fn version(&self) -> Version {
        self.version
    }

    /// The index up to which the log is no longer read. Messages up to there that are still needed are [kept](Self::kept).
    pub const fn trimmed(&self) -> u64 {
        self.kept.trimmed()
    }

    /// The Packet Identifiers of the client's inbound QoS 2 messages in this partition that still await PUBREL.
    pub fn unreleased(&self, client: &ClientId) -> Vec<PacketId> {
        self.received.unreleased(client)
    }

    /// The number of idempotency keys that are stored to detect duplicates.
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// The number of idempotency keys that count against the limit.
    pub fn limited_key_count(&self) -> usize {
        self.keys.own_len()
    }
}

impl StateMachine for PartitionState {
    type Answer = PartitionAnswer;
    type LogExcerpt = LogMessages;

    const TABLES: Tables = Tables {
        records: Some(Self::MESSAGES),
        sharded: Some(TopicMemberships::SHARDED),
    };

    fn apply(&mut self, index: u64, entry: &Bytes) -> PartitionAnswer {
        self.prepare_sessions();
        let emits_events = self.events.is_on();
        let command = match PartitionCommand::decode(entry) {
            Ok(command) => command,
            Err(error) => return PartitionAnswer::Unreadable(error),
        };
        self.raise(command.version());
        self.share_groups.begin_entry(index);
        let changed = &mut self.changed;
        match command {
            PartitionCommand::Append(append) => {
                return match self.append(index, &append) {
                    Ok(answer) => {
                        let changed = &mut self.changed;
                        self.sinks
                            .count_missed(index, entry, &append, &self.skipped, changed);
                        self.send_effects(index);
                        PartitionAnswer::Append(answer)
                    }
                    Err(error) => PartitionAnswer::Unreadable(error),
                };
            }
            PartitionCommand::EndStream { stream } => self.end_stream(stream),
            PartitionCommand::ForgetSkipped { below } => self.skipped.forget(below, changed),
            PartitionCommand::Configure {
                partition,
                partitions,
            } => self.outbox.configure(partition, partitions, changed),
            PartitionCommand::SetLimits(limits) => self.limits.set(limits, changed),
            PartitionCommand::DropQueued { losses } => {
                for loss in &losses {
                    self.sessions.lose(loss, changed);
                }
            }
            PartitionCommand::Tick { elapsed_ms } => self.tick(elapsed_ms),
            PartitionCommand::OutboxDone { target, upto } => {
                self.outbox.done(target, upto, changed);
                // A backlog may end here, and no other command may follow.
                self.prepare_sessions();
            }
            PartitionCommand::Trim { upto, keep } => self.kept.trim(upto, &keep, changed),
            PartitionCommand::EvictUpTo { upto, lost } => {
                self.kept.lose(upto, changed);
                self.outbox
                    .report_lost(lost, self.limits.outbox_bytes_max, changed);
            }
            PartitionCommand::Evict { positions, lost } => {
                self.kept.forget(&positions, changed);
                self.outbox
                    .report_lost(lost, self.limits.outbox_bytes_max, changed);
            }
            PartitionCommand::FlagLoss { topics } => {
                self.outbox.flag_loss(topics, &self.share_groups, changed)
            }
            PartitionCommand::FlagReaders { targets, upto } => {
                self.outbox.flag_readers(&targets, upto, changed)
            }
            PartitionCommand::ForgetKept { positions } => self.kept.forget(&positions, changed),
            PartitionCommand::ReleaseErasures { upto } => {
                self.erasures
                    .release(index, upto, self.kept.trimmed(), changed)
            }
            PartitionCommand::AnnounceErasures { upto } => self.erasures.announce(upto, changed),
            PartitionCommand::ForgetErasures { upto } => {
                self.forget_erasures(index, [upto; 2], None)
            }
            PartitionCommand::CompleteErasures { upto, now_ms } => {
                self.forget_erasures(index, [upto; 2], Some(now_ms))
            }
            PartitionCommand::DeferErasures {
                upto,
                cleared,
                now_ms,
            } => self.forget_erasures(index, [upto, cleared], Some(now_ms)),
            PartitionCommand::TrimErasureRecord(limits) => self.trim_erasure_record(limits),
            PartitionCommand::Assign { assignments } => {
                for group in &assignments {
                    self.share_groups.assign(index, group, changed);
                }
            }
            PartitionCommand::AssignInOrder { assignments } => {
                for group in &assignments {
                    self.share_groups.assign_in_order(index, group, changed);
                }
            }
            PartitionCommand::DropMembers { join_ids } => {
                self.share_groups.drop_offline(&join_ids, changed);
            }
            PartitionCommand::Letters(command) => {
                self.share_groups.change_letters(index, *command, changed);
            }
            PartitionCommand::SetEvents { is_on } => self.events.set(is_on, changed),
            PartitionCommand::AnnounceQueued {
                partition,
                late,
                messages,
            } => {
                if emits_events {
                    self.sessions.announce(partition, &messages, late, changed);
                }
            }
            PartitionCommand::History(command) => self.change_history(index, command),
            PartitionCommand::Sinks(command) => {
                if let Some(dead_letter) = self.sinks.apply(index, *command, changed) {
                    self.send_copy(index, dead_letter);
                }
            }
            PartitionCommand::EmitEvents => {
                if self.can_emit_events() {
                    self.events.emit(&mut self.outbox, &mut self.changed);
                }
            }
            PartitionCommand::EmitConnectionEvents { now_ms, is_on } => {
                let bytes_max = self.limits.event_bytes_max();
                self.connections
                    .emit(now_ms, is_on, &mut self.outbox, bytes_max, changed);
            }
            PartitionCommand::Push(step) => {
                self.push_cursors.push(*step, &mut self.outbox, changed);
            }
            PartitionCommand::PushPreviews { step, events } => {
                if self.push_cursors.push(*step, &mut self.outbox, changed) {
                    for event in events {
                        self.send_copy(index, event.message);
                    }
                }
            }
            PartitionCommand::Withdraw(step) => {
                self.push_cursors
                    .withdraw(*step, Vec::new(), &mut self.outbox, changed);
            }
            PartitionCommand::WithdrawQueued { step, queue } => {
                self.push_cursors
                    .withdraw(*step, queue, &mut self.outbox, changed);
            }
            PartitionCommand::ExpireRetained { now_ms } => self.retained.expire(now_ms),
            PartitionCommand::ConfirmMemberships { upto } => {
                self.topic_memberships.confirm(upto, index, changed)
            }
            PartitionCommand::Backfill(step) => {
                self.membership_handler().apply_backfill(index, &step)
            }
            PartitionCommand::ComputeDigest { part, parts } => {
                // It must see one version of the state. Once a minute, it reads a checksum or a key of each row.
                let value = exempt(Exempt::FromAll, || self.digest_of(part, parts));
                self.digest = Some(Digest { index, part, value });
            }
            // The version was raised before the `match`.
            PartitionCommand::RaiseVersion { .. } => {}
        }
        self.send_effects(index);
        PartitionAnswer::Done
    }

    fn unreadable(answer: &PartitionAnswer) -> Option<DecodeError> {
        match answer {
            PartitionAnswer::Unreadable(error) => Some(*error),
            _ => None,
        }
    }

    fn purge_bound(&self) -> u64 {
        self.kept.trimmed()
    }

    fn format_of_rows(&self) -> Version {
        self.version
    }

    fn version_of(command: &Bytes) -> Version {
        PartitionCommand::version_of(command)
    }

    fn is_archived(&self) -> bool {
        self.has_series()
    }

    fn wants_checkpoint(&self) -> bool {
        self.kept.wants_copies()
            || self.changed.len() + self.share_groups.unstored() + self.retained.changed_count()
                > CHANGED_MAX.get()
    }

    fn row_bytes_max(&self) -> u64 {
        self.memory().total()
    }

    fn take_changed(&mut self) -> Vec<Row> {
        self.kept.copied();
        drop(self.take_edits());
        self.share_groups.mark_unstored(&mut self.changed);
        let keys = std::mem::take(&mut self.changed);
        let retained = self.retained.take_changed();
        let rows = keys
            .into_iter()
            .map(|key| Row {
                value: self.value(&key),
                key,
            })
            .chain(retained)
            .collect();
        self.erasure_record.written();
        rows
    }

    fn take_edits(&mut self) -> RowEdits {
        self.topic_memberships.take_edits()
    }

    fn rows_of_shard(&self, shard: Shard) -> Vec<Row> {
        self.topic_memberships.rows_of_shard(shard)
    }

    fn rows(&self) -> Vec<Row> {
        let rows = self.row_keys().map(|key| Row {
            value: self.value(&key),
            key,
        });
        rows.collect()
    }

    fn load(&mut self, row: Row) -> Result<(), DecodeError> {
        self.load_row(row)
    }

    fn share_row(&mut self, key: &[u8], old: &Self) {
        if let Some((&table::RETAINED, topic)) = key.split_first() {
            self.retained.share(topic, &old.retained);
        }
    }

    fn load_with<E>(fill: impl FnOnce(&mut Self) -> Result<(), E>) -> Result<Self, E> {
        let mut state = Self::default();
        state.topic_memberships.defer_index();
        fill(&mut state)?;
        state.topic_memberships.build_index();
        Ok(state)
    }

    fn holds_record(&self, position: Position) -> bool {
        self.kept.contains(position)
    }

    fn filter_row(&self, key: &[u8], value: &mut Bytes) -> bool {
        Self::message_of_row(key).is_none_or(|at| self.erasures().fate(value, at).apply(value))
    }

    fn extract(command: &Bytes, ordinal: u32) -> Option<Bytes> {
        match PartitionCommand::decode(command) {
            Ok(PartitionCommand::Append(append)) => append.record_bytes(ordinal),
            _ => None,
        }
    }
}

impl PartitionState {
    /// Passes to the sessions what they must know of the other tables, before a command changes them.
    fn prepare_sessions(&mut self) {
        self.sessions.effects.outbox_space.update(
            self.outbox.bytes(),
            self.limits.outbox_bytes_max,
            self.version,
            &mut self.changed,
        );
        let partitions = self.configured().map_or(1, |(_, partitions)| partitions);
        let emits_events = self.events.is_on();
        self.sessions
            .prepare(partitions, emits_events, self.version);
        self.sessions.weights = self.limits.weights;
    }

    fn change_history(&mut self, index: u64, command: HistoryCommand) {
        let limited = Vec::from_iter(self.history.quotas().map(|rule| rule.id));
        self.history.apply(index, command, &mut self.changed);
        // A new quota starts from 0: the clock may have stood still, so the amounts can be old.
        let is_reset = |id| {
            let rule = self.history.rules().find(|(rule, _)| rule.id == id);
            rule.is_none_or(|(rule, _)| rule.user_bytes_per_day > 0 && !limited.contains(&id))
        };
        self.history_quota.reset(is_reset, &mut self.changed);
    }

    /// Whether answers include the positions of messages. If so, positions are also stored, so that a duplicate gets the original's
    /// position.
    fn reports_positions(&self) -> bool {
        self.version >= Version::MESSAGE_IDS
    }

    /// Raises the partition's data format to `to`; never lowers it.
    fn raise(&mut self, to: Version) {
        if to > self.version {
            self.version = to;
            self.changed.insert(vec![table::VERSION]);
        }
    }
}

/// The keys of the rows changed since the last checkpoint. The retained messages keep their own.
type Changed = HashSet<Vec<u8>, foldhash::fast::FixedState>;

/// Marks a row that changes often, without allocating its key each time.
fn mark(changed: &mut Changed, key: &[u8]) {
    if !changed.contains(key) {
        changed.insert(key.to_vec());
    }
}

#[cfg(test)]
mod tests;
