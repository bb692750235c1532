//! The replicated state machine of one partition. Every replica applies the partition's committed commands here, in log order.
//!
//! The state holds the sequence numbers of the streams that write to the partition, and the sessions of its client ids. For its topics it
//! holds retained and scheduled messages, inbound QoS 2 Packet Identifiers, idempotency keys, fences and share groups. Applying is deterministic: it uses
//! no clock, no I/O and nothing specific to the node.
//!
//! Other messages are not in the state. They stay in the log, from which tails deliver them. The state records only which of them a reader
//! must [skip](PartitionState::skip), and which are [kept](PartitionState::kept) after the log is trimmed.

mod answer;
mod append;
mod awaited_history;
mod command;
mod digest;
mod effects;
mod erasure_record;
mod erasures;
mod events;
mod expiries;
mod fences;
mod history;
mod kept;
mod keys;
mod known_erasures;
mod limits;
mod outbox;
mod outbox_numbers;
mod predecessors;
mod publish;
mod push;
mod queueable;
mod received;
mod restore;
mod retained;
mod rows;
mod scheduled;
mod series;
mod sessions;
mod share_groups;
mod sinks;
mod skipped;
mod sorted;
mod split;
mod stored_session;
mod streams;
mod table;
mod topic_memberships;

use std::collections::HashSet;

use bytes::Bytes;

pub use answer::{AppendAnswer, Attached, Outcome, PartitionAnswer, Rejection, Superseded};
pub use append::Append;
pub use awaited_history::AwaitedHistory;
pub use command::{
    Assignment, GroupAssignments, OrderedAssignments, PartitionCommand, TopicAssignments,
};
pub use digest::Digest;
pub use erasure_record::RecordLimits;
pub use erasures::{ERASURE_BYTES_MAX, ErasureProgress, PendingErasure};
pub use history::{DISORDER_MS_MAX, HistoryCommand, HistoryExtent, HistoryFloor, HistoryGap};
pub use known_erasures::{DigestFilter, KnownErasures};
pub use limits::PartitionLimits;
pub use outbox::OutboxBatch;
pub use outbox_numbers::OutboxNumbers;
pub use push::{OpenRound, PushCursor, PushStep};
pub use queueable::{LogMessages, Queueable, queueable};
pub use received::retry_digest;
pub use restore::Restore;
pub use retained::Retained;
pub use scheduled::Scheduled;
pub use series::SeriesSpec;
pub use sessions::{Loss, NewestMessage, QueuedMessage, Recipient, TICK_MS_MAX};
pub use share_groups::{Assigned, ShareGroup, ShareMember, ShareMemberId};
pub use sinks::{SinkCommand, SinkCursor, SinkProgress, SinkRule, SinkRules, SinkStep, SinkWindow};
pub use skipped::Skip;
pub use split::Split;
pub use stored_session::{SessionSummary, StoredSession};
pub use streams::ANSWERS_KEPT;
pub use topic_memberships::{Backfill, BackfillStep};

use magpie_codec::{PacketId, TopicFilter, TopicName};

use crate::machine::CHANGED_MAX;
use crate::{
    ClientId, DecodeError, Epoch, NodeIncarnation, PartitionId, Position, Row, ShareGroupId,
    StateMachine, Version,
};

/// The state of one partition, of which each replica has a copy.
#[derive(Debug, Default)]
pub struct PartitionState {
    streams: streams::Streams,
    sessions: sessions::Sessions,
    received: received::Received,
    keys: keys::Keys,
    events: events::Events,
    push_cursor: Option<PushCursor>,
    fences: fences::Fences,
    predecessors: predecessors::Predecessors,
    share_groups: share_groups::ShareGroups,
    skipped: skipped::Skipped,
    retained: retained::RetainedMessages,
    scheduled: scheduled::Schedule,
    expiries: expiries::Expiries,
    outbox: outbox::Outbox,
    kept: kept::Kept,
    erasures: erasures::Pending,
    erasure_record: erasure_record::ErasureRecord,
    history: history::HistoryState,
    sinks: sinks::Sinks,
    topic_memberships: topic_memberships::TopicMemberships,
    /// This partition's id, and the number of partitions.
    configured: Option<(PartitionId, u16)>,
    limits: PartitionLimits,
    version: Version,
    /// The last digest that this replica has computed since it started. It is not stored.
    digest: Option<Digest>,
    /// Keys of rows changed since the last checkpoint.
    changed: HashSet<Vec<u8>, foldhash::fast::FixedState>,
}

impl PartitionState {
    /// The records that a reader of the log must skip in the applied entry `index`.
    #[must_use]
    pub fn skip(&self, index: u64) -> Skip<'_> {
        self.skipped.at(index)
    }

    /// The first log index that may be read. Below it, the state has [forgotten](PartitionCommand::ForgetSkipped) which records to skip.
    #[must_use]
    pub const fn readable_from(&self) -> u64 {
        self.skipped.from()
    }

    /// The epoch of the latest attachment of `client`, and the node incarnation that holds the connection.
    #[must_use]
    pub fn attachment(&self, client: &ClientId) -> Option<(Epoch, NodeIncarnation)> {
        self.sessions.attached(client)
    }

    /// The number of attached clients.
    #[must_use]
    pub fn attachment_count(&self) -> usize {
        self.sessions.attached_count()
    }

    /// The node incarnations that have written to this partition and have not been ended. The leader compares them with the live members.
    pub fn live_streams(&self) -> impl Iterator<Item = NodeIncarnation> + '_ {
        self.streams.live()
    }

    /// Every node incarnation that the state refers to: those that have written, that hold connections or share group members, or that a
    /// fence waits for. The leader uses it to find all incarnations that it must end.
    #[must_use]
    pub fn holders(&self) -> HashSet<NodeIncarnation> {
        let writers = self.streams.live().chain(self.sessions.holders());
        writers
            .chain(self.fences().map(|(_, _, against)| against))
            .chain(self.predecessors().map(|(_, it)| it.holder))
            .chain(self.share_groups.holders())
            .collect()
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
    #[must_use]
    pub fn holds_connections(&self, stream: NodeIncarnation) -> bool {
        self.sessions.holders().any(|holder| holder == stream)
    }

    /// Whether one command can detach all clients of this node incarnation.
    #[must_use]
    pub fn ends_at_once(&self, stream: NodeIncarnation) -> bool {
        self.sessions.ends_at_once(stream)
    }

    /// The session of `client`. A non-persistent session consists only of its attachment.
    #[must_use]
    pub fn session(&self, client: &ClientId) -> Option<StoredSession> {
        self.sessions.stored(client)
    }

    /// Lists up to `limit` sessions after the client id `after`, ordered by client id.
    #[must_use]
    pub fn sessions_after(&self, after: Option<&ClientId>, limit: usize) -> Vec<SessionSummary> {
        self.sessions.after(after, limit)
    }

    /// The number of persistent sessions.
    #[must_use]
    pub const fn stored_session_count(&self) -> usize {
        self.sessions.stored_count()
    }

    /// The number of sessions that a user owns, persistent or not.
    #[must_use]
    pub fn owned_session_count(&self, owner: &str) -> u32 {
        self.sessions.owned_count(owner)
    }

    /// The client ids of a user's persistent sessions, in an order that differs between replicas.
    #[must_use]
    pub fn persistent_clients_of(&self, owner: &str) -> Vec<ClientId> {
        self.sessions.persistent_clients_of(owner)
    }

    /// The number of entries dropped from session rows since this replica started, because they exceeded a limit that no correct node
    /// reaches.
    #[must_use]
    pub const fn entries_cut(&self) -> u64 {
        self.sessions.entries_cut()
    }

    /// The number of sessions, persistent or not.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Lists the offline sessions that have a subscription which queues messages.
    ///
    /// Returns at most `limit` sessions, and the `from` for the next call; start with 0. The order differs between replicas.
    #[must_use]
    pub fn offline_sessions(
        &self,
        from: u32,
        limit: usize,
    ) -> (Vec<(ClientId, StoredSession)>, Option<u32>) {
        self.sessions.behind(from, limit)
    }

    /// This partition's id and the number of partitions, once [configured](PartitionCommand::Configure).
    #[must_use]
    pub const fn configured(&self) -> Option<(PartitionId, u16)> {
        self.configured
    }

    /// The data format of this partition. It alone decides how `apply` treats a record and how rows are written. If the binary's version
    /// did, replicas would diverge during an upgrade.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// Whether a session timer or an idempotency key needs the clock to [advance](PartitionCommand::Tick).
    #[must_use]
    pub fn has_timers(&self) -> bool {
        self.sessions.has_timers() || !self.keys.is_empty()
    }

    /// The batches queued for other partitions, ordered by target and then by sequence number.
    pub fn outbox(&self) -> impl Iterator<Item = OutboxBatch> + '_ {
        self.outbox.iter()
    }

    /// The index up to which the log is no longer read. Messages up to there that are still needed are [kept](Self::kept).
    #[must_use]
    pub const fn trimmed(&self) -> u64 {
        self.kept.trimmed()
    }

    /// Positions of the messages at or below [`trimmed`](Self::trimmed) that are still needed, ascending.
    pub fn kept(&self) -> impl DoubleEndedIterator<Item = Position> + '_ {
        self.kept.iter()
    }

    /// Positions of all messages that this replica stores as rows, ascending: the [kept](Self::kept) ones, and newer ones that arrived in a
    /// snapshot and so are not in its log. The latter differ between replicas.
    pub fn rows_held(&self) -> impl DoubleEndedIterator<Item = Position> + '_ {
        self.kept.held()
    }

    /// Lists up to `limit` retained messages that match `filter`, after the topic `after`, ordered by topic.
    #[must_use]
    pub fn retained_matching(
        &self,
        filter: &TopicFilter,
        after: Option<&TopicName>,
        limit: usize,
    ) -> Vec<Retained> {
        self.retained.matching(filter, after, limit)
    }

    /// Scans `limit` retained messages after the topic `after`. Returns the topics of those that `owner` published, and where to continue.
    /// Messages stored in data format 1 have no owner.
    #[must_use]
    pub fn retained_owned(
        &self,
        owner: &str,
        after: Option<&TopicName>,
        limit: usize,
    ) -> (Vec<TopicName>, Option<TopicName>) {
        self.retained.owned(owner, after, limit)
    }

    /// The Packet Identifiers of the client's inbound QoS 2 messages in this partition that still await PUBREL.
    #[must_use]
    pub fn unreleased(&self, client: &ClientId) -> Vec<PacketId> {
        self.received.unreleased(client)
    }

    /// The number of idempotency keys that are stored to detect duplicates.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// The number of idempotency keys that count against the limit.
    #[must_use]
    pub fn limited_key_count(&self) -> usize {
        self.keys.own_len()
    }

    /// The number of retained messages.
    #[must_use]
    pub fn retained_count(&self) -> usize {
        self.retained.len()
    }

    /// The earliest expiry time of a retained message, in milliseconds since the Unix epoch. It may be in the past.
    #[must_use]
    pub fn next_retained_expiry_ms(&self) -> Option<u64> {
        self.retained.next_expiry_ms()
    }

    /// The total size of the records of all retained messages, in bytes.
    #[must_use]
    pub const fn retained_bytes(&self) -> u64 {
        self.retained.bytes()
    }

    /// The number of messages that were not retained because a limit was reached, since this replica started.
    #[must_use]
    pub const fn retained_not_kept(&self) -> u64 {
        self.retained.not_kept()
    }

    /// The position above which sessions stored here still need messages to `topic` in `partition`; `None` if no session needs any.
    #[must_use]
    pub fn needed_above(&self, partition: PartitionId, topic: &TopicName) -> Option<Position> {
        self.sessions.needed_above(partition, topic)
    }

    /// Positions of the messages of `partition` that sessions stored here have in flight, ascending. They are needed even if their
    /// subscription has ended.
    #[must_use]
    pub fn inflight_in(&self, partition: PartitionId) -> Vec<Position> {
        self.sessions.inflight_in(partition)
    }

    /// A counter that changes whenever a share group or its members change; 0 until the first group exists. It is not comparable between
    /// replicas.
    #[must_use]
    pub const fn share_generation(&self) -> u64 {
        self.share_groups.generation()
    }

    /// The share groups whose filter can match a topic of this partition.
    pub fn share_groups(&self) -> impl Iterator<Item = &ShareGroup> {
        self.share_groups.iter()
    }

    /// Looks up a share group. Returns `None` once its last member has left.
    #[must_use]
    pub fn share_group(&self, group: ShareGroupId) -> Option<&ShareGroup> {
        self.share_groups.group(group)
    }

    /// The share groups that have returned messages to reassign, or topics that are [behind](ShareGroup::behind).
    pub fn share_groups_with_returned(&self) -> impl Iterator<Item = &ShareGroup> {
        self.share_groups.with_returned()
    }

    /// Lists the unfinished assignments that entries after `after` made to connections of `stream`, in assignment order. Stops at the end of
    /// the entry that reaches `limit`.
    ///
    /// Also returns the index of the last entry included (`after` if there is none), and whether more assignments follow.
    #[must_use]
    pub fn assigned_to(
        &self,
        stream: NodeIncarnation,
        after: u64,
        limit: usize,
    ) -> (Vec<Assigned>, u64, bool) {
        self.share_groups.assigned_to(stream, after, limit)
    }

    /// The position above which a share group has yet to assign messages to `topic`; `None` if no group needs any.
    #[must_use]
    pub fn share_groups_need_above(&self, topic: &TopicName) -> Option<Position> {
        self.share_groups.needed_above(topic)
    }

    /// The topics that lag behind their [ordered](ShareGroup::is_in_order) share group, in no particular order. Each topic's messages after
    /// the given position are still to be assigned, including any that a departed member had.
    pub fn share_groups_behind(&self) -> impl Iterator<Item = (&TopicName, Position)> {
        self.share_groups.behind()
    }

    /// Positions of the messages that share groups have assigned and that are not finished, in no particular order and possibly with
    /// duplicates.
    pub fn share_groups_hold(&self) -> impl Iterator<Item = Position> + '_ {
        self.share_groups.held()
    }
}

impl StateMachine for PartitionState {
    type Answer = PartitionAnswer;
    type LogExcerpt = LogMessages;

    const RECORDS: Option<crate::RecordTable> = Some(Self::MESSAGES);

    fn apply(&mut self, index: u64, entry: &Bytes) -> PartitionAnswer {
        self.prepare_sessions();
        let emits_events = self.events.is_on();
        let command = match PartitionCommand::decode(entry) {
            Ok(command) => command,
            Err(error) => return PartitionAnswer::Unreadable(error),
        };
        self.raise(command.version());
        let changed = &mut self.changed;
        match command {
            PartitionCommand::Append(append) => {
                return match self.append(index, &append) {
                    Ok(answer) => {
                        self.count_missed(index, entry, &append);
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
            } => self.configure(partition, partitions),
            PartitionCommand::SetLimits(limits) => self.limit(limits),
            PartitionCommand::DropQueued { losses } => {
                for loss in &losses {
                    self.sessions.lose(loss, changed);
                }
            }
            PartitionCommand::Tick { elapsed_ms } => {
                self.sessions.tick(elapsed_ms, changed);
                self.keys.tick(elapsed_ms.min(TICK_MS_MAX), changed);
            }
            PartitionCommand::OutboxDone { target, upto } => {
                self.outbox.done(target, upto, changed);
            }
            PartitionCommand::Trim { upto, keep } => self.kept.trim(upto, &keep, changed),
            PartitionCommand::EvictUpTo { upto, lost } => {
                self.kept.lose(upto, changed);
                self.report_lost(lost);
            }
            PartitionCommand::Evict { positions, lost } => {
                self.kept.forget(&positions, changed);
                self.report_lost(lost);
            }
            PartitionCommand::ForgetKept { positions } => self.kept.forget(&positions, changed),
            PartitionCommand::ReleaseErasures { upto } => self.release_erasures(index, upto),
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
            PartitionCommand::History(command) => self.history.apply(index, command, changed),
            PartitionCommand::Sinks(command) => self.change_sinks(index, *command),
            PartitionCommand::EmitEvents => self.emit_events(),
            PartitionCommand::Push(step) => self.push(*step),
            PartitionCommand::ExpireRetained { now_ms } => self.retained.expire(now_ms, changed),
            PartitionCommand::ConfirmMemberships { upto } => {
                self.topic_memberships.confirm(upto, index, changed)
            }
            PartitionCommand::Backfill(step) => self.apply_backfill(index, &step),
            PartitionCommand::ComputeDigest { part, parts } => {
                let value = self.digest_of(part, parts);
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
        self.kept.wants_copies() || self.changed.len() > CHANGED_MAX
    }

    fn take_changed(&mut self) -> Vec<Row> {
        self.kept.copied();
        let keys = std::mem::take(&mut self.changed);
        let rows = keys
            .into_iter()
            .map(|key| Row {
                value: self.value(&key),
                key,
            })
            .collect();
        self.erasure_record.written();
        rows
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

    fn holds_record(&self, position: Position) -> bool {
        self.kept.contains(position)
    }

    fn hides_row(&self, key: &[u8], value: &[u8]) -> bool {
        Self::message_of_row(key).is_some_and(|at| self.erasures().hides_record(value, at))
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
        let outbox_free_bytes = self.limits.outbox_bytes_max;
        let outbox_free_bytes = outbox_free_bytes.saturating_sub(self.outbox.bytes());
        let partitions = self.configured.map_or(1, |(_, partitions)| partitions);
        let emits_events = self.events.is_on();
        self.sessions
            .prepare(outbox_free_bytes, partitions, emits_events, self.version);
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

    /// Ends a node incarnation: rejects its further batches and releases what it held. One call detaches a limited number of connections,
    /// to keep `apply` short. The leader repeats the command while the incarnation is among the [holders](Self::holders).
    fn end_stream(&mut self, stream: NodeIncarnation) {
        if stream.is_outbox() {
            return;
        }
        self.streams.end(stream, &mut self.changed);
        self.sessions.end_stream(stream, &mut self.changed);
        self.fences.end_stream(stream, &mut self.changed);
        self.predecessors.end_stream(stream, &mut self.changed);
        self.share_groups.end_stream(stream, &mut self.changed);
    }
}

/// The keys of the rows changed since the last checkpoint. Every table adds to it.
type Changed = HashSet<Vec<u8>, foldhash::fast::FixedState>;

#[cfg(test)]
mod tests;
