//! The state of one partition. It holds the streams into it and the Sessions of its clients. For its topics it holds retained messages,
//! inbound QoS 2, fences and share groups.
//!
//! Messages themselves are not in the state: they stay in the log, and the state remembers only which entries a reader of the log
//! must pass over ([`PartitionState::skip`]), and which outlive it ([`PartitionState::kept`]).

mod answer;
mod append;
mod command;
mod digest;
mod effects;
mod events;
mod fences;
mod kept;
mod keys;
mod limits;
mod outbox;
mod received;
mod retained;
mod sessions;
mod share_groups;
mod skipped;
mod stored_session;
mod streams;
mod waiting;

use std::collections::HashSet;

use bytes::Bytes;

pub use answer::{AppendAnswer, Attached, Outcome, PartitionAnswer, Superseded};
pub use append::Append;
pub use command::{Deal, GroupDeals, OrderedDeals, PartitionCommand, TopicDeals};
pub use digest::Digest;
pub use limits::PartitionLimits;
pub use outbox::OutboxBatch;
pub use retained::Retained;
pub use sessions::{Awaited, Loss, TICK_MS_MAX};
pub use share_groups::{Dealt, ShareGroup, ShareMember, ShareMemberId};
pub use skipped::Skip;
pub use stored_session::{SessionSummary, StoredSession};
pub use streams::ANSWERS_KEPT;
pub use waiting::{Carried, Waiting, waiting};

use crate::wire::{finish, read_u8, read_u32};
use magpie_codec::{PacketId, TopicFilter, TopicName};

use crate::{
    ClientId, DecodeError, Epoch, NodeLife, PartitionId, Position, Row, RowValue, ShareGroupId,
    StateMachine, Version,
};

/// State of one partition, on each of its replicas.
#[derive(Debug, Default)]
pub struct PartitionState {
    streams: streams::Streams,
    sessions: sessions::Sessions,
    received: received::Received,
    keys: keys::Keys,
    events: events::Events,
    fences: fences::Fences,
    share_groups: share_groups::ShareGroups,
    skipped: skipped::Skipped,
    retained: retained::RetainedMessages,
    outbox: outbox::Outbox,
    kept: kept::Kept,
    /// Which partition this is, of how many.
    configured: Option<(PartitionId, u16)>,
    limits: PartitionLimits,
    version: Version,
    /// The last digest that this replica has made since it started. Not stored.
    digest: Option<Digest>,
    /// Keys of rows changed since the last checkpoint.
    changed: HashSet<Vec<u8>, foldhash::fast::FixedState>,
}

/// The tables, by the first byte of a row's key. Part of the stored format.
mod table {
    pub(super) const STREAM: u8 = b's';
    pub(super) const SESSION: u8 = b'a';
    pub(super) const COHORT: u8 = b'h';
    pub(super) const CLOCK: u8 = b'n';
    pub(super) const CONFIGURED: u8 = b'c';
    pub(super) const LIMITS: u8 = b'l';
    pub(super) const RECEIVED: u8 = b'q';
    pub(super) const RECEIVED_PLACES: u8 = b'p';
    pub(super) const RECEIVED_DIGESTS: u8 = b'd';
    pub(super) const KEY: u8 = b'i';
    pub(super) const KEY_CLOCK: u8 = b'j';
    /// Without a client: whether there are any.
    pub(super) const EVENTS: u8 = b'e';
    pub(super) const WAITING: u8 = b'w';
    pub(super) const FENCE: u8 = b'f';
    pub(super) const SHARE_GROUP: u8 = b'g';
    pub(super) const SKIPPED: u8 = b'k';
    pub(super) const RETAINED: u8 = b'r';
    pub(super) const OUTBOX: u8 = b'o';
    /// Known to whoever carries snapshots: the rows of kept messages.
    pub(super) const KEPT: u8 = b'm';
    pub(super) const TRIMMED: u8 = b't';
    pub(super) const VERSION: u8 = b'v';
}

impl PartitionState {
    /// What a reader of the log must pass over at `index`, an index that was applied.
    #[must_use]
    pub fn skip(&self, index: u64) -> Skip<'_> {
        self.skipped.at(index)
    }

    /// The first log index that may be read. Below it, the state has [forgotten](PartitionCommand::ForgetSkipped) which records to skip.
    #[must_use]
    pub const fn readable_from(&self) -> u64 {
        self.skipped.from()
    }

    /// The newest attachment of `client`: its epoch and the node that holds the connection.
    #[must_use]
    pub fn attachment(&self, client: &ClientId) -> Option<(Epoch, NodeLife)> {
        self.sessions.attached(client)
    }

    /// How many clients are attached.
    #[must_use]
    pub fn attachment_count(&self) -> usize {
        self.sessions.attached_count()
    }

    /// Streams that have written here and are not ended; what leaders compare with the members that are alive.
    pub fn live_streams(&self) -> impl Iterator<Item = NodeLife> + '_ {
        self.streams.live()
    }

    /// Every life that owns something in this state, so that none is missed when lives end: those that have written, hold attachments or
    /// share members, or that a fence waits for.
    #[must_use]
    pub fn holders(&self) -> HashSet<NodeLife> {
        let writers = self.streams.live().chain(self.sessions.holders());
        writers
            .chain(self.fences.awaited())
            .chain(self.share_groups.holders())
            .collect()
    }

    /// Whether that life still holds connections here.
    #[must_use]
    pub fn holds_connections(&self, life: NodeLife) -> bool {
        self.sessions.holders().any(|holder| holder == life)
    }

    /// The stored Session of `client`, or the attachment that is all there is of one that ends with its connection.
    #[must_use]
    pub fn session(&self, client: &ClientId) -> Option<StoredSession> {
        self.sessions.stored(client)
    }

    /// The first `limit` Sessions behind `after`, ordered by client.
    #[must_use]
    pub fn sessions_after(&self, after: Option<&ClientId>, limit: usize) -> Vec<SessionSummary> {
        self.sessions.after(after, limit)
    }

    /// How many Sessions there are that outlive their connections.
    #[must_use]
    pub const fn stored_session_count(&self) -> usize {
        self.sessions.stored_count()
    }

    /// How many Sessions belong to a user, those included that end with their connection.
    #[must_use]
    pub fn owned_session_count(&self, owner: &str) -> u32 {
        self.sessions.owned_count(owner)
    }

    /// How many entries of Sessions' rows were left out since this replica started, because no correct node writes so many.
    #[must_use]
    pub const fn entries_cut(&self) -> u64 {
        self.sessions.entries_cut()
    }

    /// How many Sessions there are: stored ones, and those that end with their connection.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Sessions that are behind with their messages: disconnected, or lagging the others of their node.
    ///
    /// Returns at most `limit`, and the `from` of the next call; begin with 0. The order differs between replicas.
    #[must_use]
    pub fn sessions_behind(
        &self,
        from: u32,
        limit: usize,
    ) -> (Vec<(ClientId, StoredSession)>, Option<u32>) {
        self.sessions.behind(from, limit)
    }

    /// Which partition this is, and of how many, once [configured](PartitionCommand::Configure).
    #[must_use]
    pub const fn configured(&self) -> Option<(PartitionId, u16)> {
        self.configured
    }

    /// The newest version that has reached this partition. It alone decides how `apply` treats a record and how rows are written. If the
    /// binary's version did, replicas would diverge during an upgrade.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// Whether something waits for [time to pass](PartitionCommand::Tick).
    #[must_use]
    pub fn has_timers(&self) -> bool {
        self.sessions.has_timers() || !self.keys.is_empty()
    }

    /// The batches that wait to be sent to other partitions, by target and then by number.
    pub fn outbox(&self) -> impl Iterator<Item = OutboxBatch> + '_ {
        self.outbox.iter()
    }

    /// Index up to which the log is not needed any more, by anybody: what is needed of it is [kept](Self::kept).
    #[must_use]
    pub const fn trimmed(&self) -> u64 {
        self.kept.trimmed()
    }

    /// Positions of the messages at or below [`trimmed`](Self::trimmed) that are still needed, ascending.
    pub fn kept(&self) -> impl DoubleEndedIterator<Item = Position> + '_ {
        self.kept.iter()
    }

    /// Positions of all messages that are rows of this replica, ascending: the [kept](Self::kept) ones, and younger ones that came with a
    /// snapshot because its log begins behind them. The latter differ between replicas.
    pub fn rows_held(&self) -> impl DoubleEndedIterator<Item = Position> + '_ {
        self.kept.held()
    }

    /// The retained messages whose topic matches `filter`, the first `limit` behind the topic `after`, ordered by topic.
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
    /// Messages stored by version 1 have no owner.
    #[must_use]
    pub fn retained_owned(
        &self,
        owner: &str,
        after: Option<&TopicName>,
        limit: usize,
    ) -> (Vec<TopicName>, Option<TopicName>) {
        self.retained.owned(owner, after, limit)
    }

    /// The Packet Identifiers of the client's QoS 2 messages in this partition that it has not released.
    #[must_use]
    pub fn unreleased(&self, client: &ClientId) -> Vec<PacketId> {
        self.received.unreleased(client)
    }

    /// How many publishers' keys are remembered to detect repeats.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// How many retained messages there are.
    #[must_use]
    pub fn retained_count(&self) -> usize {
        self.retained.len()
    }

    /// When the first retained message expires or has expired, in milliseconds since 1970.
    #[must_use]
    pub fn next_retained_expiry_ms(&self) -> Option<u64> {
        self.retained.next_expiry_ms()
    }

    /// Bytes of the records of all retained messages.
    #[must_use]
    pub const fn retained_bytes(&self) -> u64 {
        self.retained.bytes()
    }

    /// How many messages were not retained for want of room, since this replica started.
    #[must_use]
    pub const fn retained_not_kept(&self) -> u64 {
        self.retained.not_kept()
    }

    /// Messages to `topic` in `partition` above this are needed by a Session stored here; `None`: by none.
    #[must_use]
    pub fn needed_above(&self, partition: PartitionId, topic: &TopicName) -> Option<Position> {
        self.sessions.needed_above(partition, topic)
    }

    /// Messages of `partition` that Sessions stored here have in flight, ascending. They are needed even if their subscription has ended.
    #[must_use]
    pub fn inflight_in(&self, partition: PartitionId) -> Vec<Position> {
        self.sessions.inflight_in(partition)
    }

    /// Changes whenever a share group or its members do; 0 until there was one. Different replicas count differently.
    #[must_use]
    pub const fn share_generation(&self) -> u64 {
        self.share_groups.generation()
    }

    /// The share groups whose filter can match a topic of this partition.
    pub fn share_groups(&self) -> impl Iterator<Item = &ShareGroup> {
        self.share_groups.iter()
    }

    /// `None` once the group's last member has left.
    #[must_use]
    pub fn share_group(&self, group: ShareGroupId) -> Option<&ShareGroup> {
        self.share_groups.group(group)
    }

    /// The share groups that have returned messages to deal again, or topics that are [behind](ShareGroup::behind).
    pub fn share_groups_with_returned(&self) -> impl Iterator<Item = &ShareGroup> {
        self.share_groups.with_returned()
    }

    /// The open deals that entries above `after` gave to connections of `life`, in the order of dealing. Stops at the end of the entry that
    /// reaches `limit`.
    ///
    /// Also returns the index of the last entry included (`after` if there is none), and whether more deals follow.
    #[must_use]
    pub fn dealt_to(&self, life: NodeLife, after: u64, limit: usize) -> (Vec<Dealt>, u64, bool) {
        self.share_groups.dealt_to(life, after, limit)
    }

    /// Messages to `topic` above this are needed by a share group, since it has not got so far; `None`: by none.
    #[must_use]
    pub fn share_groups_need_above(&self, topic: &TopicName) -> Option<Position> {
        self.share_groups.needed_above(topic)
    }

    /// Topics that are not as far as their [ordered](ShareGroup::is_in_order) share group: their messages after these places are still to be
    /// dealt, also those that were dealt to a member that went away. In no order.
    pub fn share_groups_behind(&self) -> impl Iterator<Item = (&TopicName, Position)> {
        self.share_groups.behind()
    }

    /// Messages that share groups have dealt, and that are not done. In no order; some may come twice.
    pub fn share_groups_hold(&self) -> impl Iterator<Item = Position> + '_ {
        self.share_groups.held()
    }
}

impl StateMachine for PartitionState {
    type Answer = PartitionAnswer;
    type Carry = Carried;

    fn apply(&mut self, index: u64, command: &Bytes) -> PartitionAnswer {
        let room = self.limits.outbox_bytes_max;
        let room = room.saturating_sub(self.outbox.bytes());
        let partitions = self.configured.map_or(1, |(_, partitions)| partitions);
        let makes_events = self.events.is_on();
        self.sessions
            .prepare(room, partitions, makes_events, self.version);
        let command = match PartitionCommand::decode(command) {
            Ok(command) => command,
            Err(error) => return PartitionAnswer::Unreadable(error),
        };
        self.raise(command.version());
        let changed = &mut self.changed;
        match command {
            PartitionCommand::Append(append) => {
                return match self.append(index, &append) {
                    Ok(answer) => {
                        self.send_effects();
                        PartitionAnswer::Append(answer)
                    }
                    Err(error) => PartitionAnswer::Unreadable(error),
                };
            }
            PartitionCommand::EndStream { stream } => self.end_life(stream),
            PartitionCommand::ForgetSkipped { below } => self.skipped.forget(below, changed),
            PartitionCommand::Configure {
                partition,
                partitions,
            } => self.configure(partition, partitions),
            PartitionCommand::Limit(limits) => self.limit(limits),
            PartitionCommand::LoseWaiting { losses } => {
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
            PartitionCommand::Lose { upto, told } => {
                self.kept.lose(upto, changed);
                self.tell_lost(told);
            }
            PartitionCommand::LoseAt { positions, told } => {
                self.kept.forget(&positions, changed);
                self.tell_lost(told);
            }
            PartitionCommand::Forget { positions } => self.kept.forget(&positions, changed),
            PartitionCommand::Deal { deals } => {
                for group in &deals {
                    self.share_groups.deal(index, group, changed);
                }
            }
            PartitionCommand::DealInOrder { deals } => {
                for group in &deals {
                    self.share_groups.deal_in_order(index, group, changed);
                }
            }
            PartitionCommand::DropShares { memberships } => {
                self.share_groups.drop_waiting(&memberships, changed);
            }
            PartitionCommand::MakeEvents { is_on } => self.events.set(is_on, changed),
            PartitionCommand::Await {
                partition,
                late,
                messages,
            } => {
                if makes_events {
                    self.sessions.announce(partition, &messages, late, changed);
                }
            }
            PartitionCommand::Tell => self.tell(),
            PartitionCommand::ExpireRetained { now_ms } => self.retained.expire(now_ms, changed),
            PartitionCommand::Compare { part, parts } => {
                let value = self.digest_of(part, parts);
                self.digest = Some(Digest { index, part, value });
            }
            // Done above.
            PartitionCommand::Raise { .. } => {}
        }
        self.send_effects();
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

    fn wants_checkpoint(&self) -> bool {
        // Changed rows are collected under the state's lock, so small, frequent checkpoints keep the pauses short.
        self.kept.wants_copies() || self.changed.len() > CHANGED_MAX
    }

    fn take_changed(&mut self) -> Vec<Row> {
        self.kept.copied();
        let keys = std::mem::take(&mut self.changed);
        keys.into_iter()
            .map(|key| Row {
                value: self.value(&key),
                key,
            })
            .collect()
    }

    fn rows(&self) -> Vec<Row> {
        let rows = self.row_keys().map(|key| Row {
            value: self.value(&key),
            key,
        });
        rows.collect()
    }

    fn load(&mut self, row: Row) -> Result<(), DecodeError> {
        let mut key = Bytes::from(row.key);
        let Some(value) = row.value else {
            return Ok(());
        };
        let table = read_u8(&mut key, "table of a row")?;
        if table == table::KEPT {
            return self.kept.load(key);
        }
        let value = value
            .bytes()
            .ok_or(DecodeError::new("row", "its value is in the log"))?;
        let value = Bytes::from(value);
        match table {
            table::STREAM => self.streams.load(key, value),
            table::SESSION => self.sessions.load(key, value),
            table::COHORT => self.sessions.load_cohort(key, value),
            table::CLOCK => self.sessions.load_clock(value),
            table::CONFIGURED => self.load_configured(value),
            table::LIMITS => self.load_limits(value),
            table::VERSION => self.load_version(value),
            table::RECEIVED | table::RECEIVED_PLACES | table::RECEIVED_DIGESTS => {
                self.received.load(table, key, value)
            }
            table::EVENTS => self.events.load(key, value),
            table::WAITING => self.events.load_waiting(key, value),
            table::KEY => self.keys.load(key, value),
            table::KEY_CLOCK => self.keys.load_clock(value),
            table::FENCE => self.fences.load(key, value),
            table::SHARE_GROUP => self.share_groups.load(key, value),
            table::SKIPPED => self.skipped.load(key, value),
            table::RETAINED => self.retained.load(value),
            table::OUTBOX => self.outbox.load(key, value),
            table::TRIMMED => self.kept.load_trimmed(&value),
            _ => Err(DecodeError::new("table of a row", "unknown")),
        }
    }

    fn extract(command: &Bytes, ordinal: u32) -> Option<Bytes> {
        match PartitionCommand::decode(command) {
            Ok(PartitionCommand::Append(append)) => append.record_bytes(ordinal),
            _ => None,
        }
    }
}

impl PartitionState {
    fn row_keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.agreed_keys().chain(self.kept.keys())
    }

    /// Keys of the rows that are the same on every replica. Rows of messages are left out, because they differ.
    fn agreed_keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.streams
            .keys()
            .chain(self.sessions.keys())
            .chain(self.received.keys())
            .chain(self.keys.row_keys())
            .chain(self.events.keys())
            .chain(self.configured.map(|_| vec![table::CONFIGURED]))
            .chain(self.limits_value().map(|_| vec![table::LIMITS]))
            .chain(self.version_value().map(|_| vec![table::VERSION]))
            .chain(self.fences.keys())
            .chain(self.share_groups.keys())
            .chain(self.skipped.keys())
            .chain(self.retained.keys())
            .chain(self.outbox.keys())
    }

    /// The present value of a row; `None` when it is gone.
    fn value(&self, key: &[u8]) -> Option<RowValue> {
        let (table, key) = key.split_first()?;
        let value = match *table {
            table::KEPT => return self.kept.value(key),
            table::STREAM => self.streams.value(key),
            table::SESSION => self.sessions.value(key),
            table::COHORT => self.sessions.cohort_value(key),
            table::CLOCK => self.sessions.clock_value(),
            table::CONFIGURED => self.configured_value(),
            table::LIMITS => self.limits_value(),
            table::VERSION => self.version_value(),
            table::RECEIVED | table::RECEIVED_PLACES | table::RECEIVED_DIGESTS => {
                self.received.value(*table, key)
            }
            table::EVENTS => self.events.value(key),
            table::WAITING => self.events.waiting_value(key),
            table::KEY => self.keys.value(key),
            table::KEY_CLOCK => self.keys.clock_value(),
            table::FENCE => self.fences.value(key),
            table::SHARE_GROUP => self.share_groups.value(key),
            table::SKIPPED => self.skipped.value(key),
            table::RETAINED => self.retained.value(key),
            table::OUTBOX => self.outbox.value(key),
            table::TRIMMED => self.kept.trimmed_value(),
            _ => None,
        };
        value.map(RowValue::Bytes)
    }

    /// Whether answers include the positions of messages. If so, positions are stored to answer repeats.
    fn tells_places(&self) -> bool {
        self.version >= Version::SECOND
    }

    fn raise(&mut self, to: Version) {
        if to > self.version {
            self.version = to;
            self.changed.insert(vec![table::VERSION]);
        }
    }

    fn version_value(&self) -> Option<Vec<u8>> {
        (!self.version.is_first()).then(|| self.version.0.to_le_bytes().to_vec())
    }

    fn load_version(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.version = Version(read_u32(&mut value, "version")?);
        finish(&value, "version")
    }

    /// Ends a life of a node: refuses its further batches and releases what it held. One call detaches a limited number of connections, to
    /// keep `apply` short. The leader repeats the command while the life is among the [holders](Self::holders).
    fn end_life(&mut self, life: NodeLife) {
        if life.is_outbox() {
            return;
        }
        self.streams.end(life, &mut self.changed);
        self.sessions.end_life(life, &mut self.changed);
        self.fences.end_life(life, &mut self.changed);
        self.share_groups.end_life(life, &mut self.changed);
    }
}

/// More changed rows are a reason for a checkpoint.
const CHANGED_MAX: usize = 32_768;

/// The set of changed row keys, written to by every table.
type Changed = HashSet<Vec<u8>, foldhash::fast::FixedState>;

#[cfg(test)]
mod tests;
