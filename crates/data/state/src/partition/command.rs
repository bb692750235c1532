//! The commands of a partition's Raft log, and their encoding.
//!
//! `answer` has the results that their proposers get. `end_stream` and `tick` apply the two commands
//! that can concern any table.

pub(super) mod answer;
mod end_stream;
mod tick;
mod version;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{QoS, TopicName};

use super::batches::append::Append;
use super::chats::push::PushStep;
use super::limits::PartitionLimits;
use super::sessions::{Loss, QueuedMessage};
use super::{BackfillStep, RecordLimits};
use crate::wire::{Decoded, Wire, finish, layout, read_u8};
use crate::{
    DecodeError, Epoch, JoinId, LostTopic, NodeIncarnation, PartitionId, Position, Publish,
    ShareGroupId, Version,
};

/// A command of a partition's log, proposed by its leader. [`version`](Self::version) gives the data format that it needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartitionCommand {
    /// Applies a batch of records from one stream.
    Append(Append),
    /// Releases what an ended incarnation holds. It detaches a limited number of connections, so the leader repeats it while the incarnation is among
    /// the [holders](super::PartitionState::holders).
    EndStream {
        /// The incarnation that has ended.
        stream: NodeIncarnation,
    },
    /// Forgets which records readers must skip, for the entries that every replica has purged.
    ForgetSkipped {
        /// The first index that may still be read.
        below: u64,
    },
    /// Sets the partition's identity. The leader proposes it until the state is [configured](super::PartitionState::configured); only the first one
    /// has an effect.
    Configure {
        /// The partition whose log holds this command.
        partition: PartitionId,
        /// The number of partitions in the cluster.
        partitions: u16,
    },
    /// Sets the partition's [limits](super::PartitionState::limits). The leader proposes it when they differ from its configuration.
    SetLimits(PartitionLimits),
    /// Drops queued messages of sessions that exceed their limit.
    DropQueued {
        /// One entry for each session.
        losses: Vec<Loss>,
    },
    /// Advances the partition's clock. The leader proposes it about once a second while the state [has timers](super::PartitionState::has_timers).
    Tick {
        /// The monotonic time since the leader's last tick. At most [`TICK_MS_MAX`](super::TICK_MS_MAX) of it counts.
        elapsed_ms: u32,
    },
    /// Removes batches from the outbox that their target has committed.
    OutboxDone {
        /// The partition that has committed them.
        target: PartitionId,
        /// The sequence number of the last such batch.
        upto: u64,
    },
    /// Selects the messages that are still needed from a prefix of the log. Each replica copies them into rows, and may then purge that prefix.
    Trim {
        /// The last index of the prefix.
        upto: u64,
        /// The positions of the needed messages, ascending, between the previous trim and `upto`.
        keep: Vec<Position>,
    },
    /// Enforces a limit by removing all messages up to a position, even undelivered ones.
    EvictUpTo {
        /// The last position that is removed.
        upto: Position,
        /// The losses to report to the sessions.
        lost: Vec<LostTopic>,
    },
    /// Enforces a limit by removing kept messages, even undelivered ones.
    Evict {
        /// The positions of the messages. It is empty if the command only reports the losses of an earlier one.
        positions: Vec<Position>,
        /// The losses to report to the sessions.
        lost: Vec<LostTopic>,
    },
    /// Flags the sessions that an eviction is about to take messages from, through the outbox. The
    /// leader evicts when all partitions have committed that. Since data format 9.
    FlagLoss {
        /// The messages, with one entry per topic.
        topics: Vec<LostTopic>,
    },
    /// Flags all sessions of some partitions that read from this one, because an eviction cannot
    /// wait for those partitions. Since data format 9.
    FlagReaders {
        /// The partitions that store the sessions.
        targets: Vec<PartitionId>,
        /// The report covers all evictions up to this position.
        upto: Position,
    },
    /// Removes kept messages that are no longer needed.
    ForgetKept {
        /// The positions of the messages.
        positions: Vec<Position>,
    },
    /// Lets the replicas scrub their disks: the log is trimmed past the erasures up to a position, and their messages are no longer kept.
    ReleaseErasures {
        /// The position of the last erasure.
        upto: Position,
    },
    /// Records that the erasures of users are announced in all topics that had their messages.
    AnnounceErasures {
        /// The position of the last erasure.
        upto: Position,
    },
    /// Forgets erasures whose messages every replica has scrubbed from its disk.
    ForgetErasures {
        /// The position of the last erasure.
        upto: Position,
    },
    /// As [`ForgetErasures`](Self::ForgetErasures), but adds them to the record of erasures.
    CompleteErasures {
        /// The position of the last erasure.
        upto: Position,
        /// The leader's cluster time, in Unix milliseconds.
        now_ms: u64,
    },
    /// As [`CompleteErasures`](Self::CompleteErasures), but the erasures of topics and users stay pending while old history has their messages.
    DeferErasures {
        /// The position of the last erasure whose batch every replica has completed.
        upto: Position,
        /// The position of the last one for which every replica has rewritten its old history too.
        cleared: Position,
        /// The leader's cluster time, in Unix milliseconds.
        now_ms: u64,
    },
    /// Drops what is beyond the limits from the record of erasures.
    TrimErasureRecord(RecordLimits),
    /// Assigns messages of the log to members of share groups. An assignment is ignored if an earlier one or the member's leaving has made it stale.
    Assign {
        /// One entry for each share group.
        assignments: Vec<GroupAssignments>,
    },
    /// Assigns messages in groups that deliver each topic in order.
    AssignInOrder {
        /// One entry for each share group.
        assignments: Vec<OrderedAssignments>,
    },
    /// Raises the partition's [data format](super::PartitionState::version) to the cluster's, which may change how later entries are applied.
    RaiseVersion {
        /// The cluster's format. A partition's format never decreases.
        to: Version,
    },
    /// Switches session events on or off. The leader proposes it when the [state](super::PartitionState::emits_events) differs from its
    /// configuration.
    SetEvents {
        /// True starts the events, false stops them.
        is_on: bool,
    },
    /// Reports messages that another partition has committed, so that each offline session for which they are queued gets a `waiting` event.
    AnnounceQueued {
        /// The partition whose log holds the messages.
        partition: PartitionId,
        /// Whether they were committed several seconds ago.
        late: bool,
        /// The newest message of each topic.
        messages: Vec<QueuedMessage>,
    },
    /// Publishes the pending session events.
    EmitEvents,
    /// Removes the connections that have ended, and moves their events into the outbox.
    EmitConnectionEvents {
        /// The leader's cluster time, in Unix milliseconds. It dates the ends that no node has reported.
        now_ms: u64,
        /// False if the events have been switched off meanwhile. They are then discarded.
        is_on: bool,
    },
    /// Changes the history rules or a floor.
    History(super::HistoryCommand),
    /// Changes the sinks, or moves the cursor of one.
    Sinks(Box<super::SinkCommand>),
    /// Changes the dead letters of a shared subscription.
    Letters(Box<super::LetterCommand>),
    /// Publishes push events, and moves their [cursor](super::PartitionState::push_cursor).
    Push(Box<PushStep>),
    /// As [`Push`](Self::Push), for events whose properties name the [sources](crate::Source) of
    /// their previews. Since data format 9.
    PushPreviews {
        /// It has no events of its own.
        step: Box<PushStep>,
        /// The events. Only their messages count.
        events: Vec<Publish>,
    },
    /// Publishes withdrawals of push events, and moves their
    /// [cursor](super::PushCursors::withdrawals).
    Withdraw(Box<PushStep>),
    /// As [`Withdraw`](Self::Withdraw), with changes of the queued withdrawals. It has no effect
    /// unless all of them are still at their `from`. Since data format 9.
    WithdrawQueued {
        /// The cursor and the events.
        step: Box<PushStep>,
        /// The changes.
        queue: Vec<super::QueuedWithdrawal>,
    },
    /// Makes each replica compute a [digest](super::PartitionState::digest) of one part of its rows, so that the replicas can be compared.
    ComputeDigest {
        /// The part, counted from 0.
        part: u32,
        /// The number of parts.
        parts: u32,
    },
    /// Removes offline members of share groups whose sessions no longer have the subscription, and so would never leave.
    DropMembers {
        /// Each member, with the epoch of its last join. A member that has joined again since stays.
        join_ids: Vec<(JoinId, Epoch)>,
    },
    /// Removes a limited number of expired retained messages. The leader repeats it while the [next
    /// expiry](super::RetainedMessages::next_expiry_ms) has passed.
    ExpireRetained {
        /// The leader's cluster time, in Unix milliseconds.
        now_ms: u64,
    },
    /// Records that the changes of topic memberships up to a revision are in effect on all sessions and connections.
    ConfirmMemberships {
        /// The revision, inclusive.
        upto: Position,
    },
    /// Enters older memberships and sessions into the directory of memberships.
    Backfill(Box<BackfillStep>),
}

/// The assignments of one share group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupAssignments {
    /// The share group whose members get the messages.
    pub group: ShareGroupId,
    /// The group's new position. Messages between its previous position and this one that are not assigned here do not match the group.
    pub upto: Position,
    /// The messages above the group's previous position, and those that members have returned.
    pub assignments: Vec<Assignment>,
}

/// The assignment of one message to a member of a share group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Assignment {
    /// The message's position in this partition's log.
    pub position: Position,
    /// The member that receives the message.
    pub member: JoinId,
    /// The QoS at which the message was published.
    pub qos: QoS,
}

/// The assignments of one share group that delivers each topic in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderedAssignments {
    /// The share group whose members get the messages.
    pub group: ShareGroupId,
    /// The group's [round](super::ShareGroup::round) when the leader planned these assignments. They are ignored in any other round.
    pub round: u64,
    /// The group's new position, as in [`GroupAssignments`]. It does not apply to topics that lag behind.
    pub upto: Position,
    /// The topics that have assignments, begin to lag behind, or have caught up.
    pub topics: Vec<TopicAssignments>,
}

/// The assignment of one topic's messages to one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicAssignments {
    /// The topic of the messages.
    pub topic: TopicName,
    /// The member that receives them. If a member has unfinished messages of the topic, it must be that one.
    pub member: JoinId,
    /// The position and published QoS of each message, ascending. It is empty if the topic only begins to lag behind.
    pub messages: Vec<(Position, QoS)>,
    /// If the topic lags behind its group, the position after which its messages are still to be assigned.
    pub behind: Option<Position>,
}

const APPEND: u8 = 1;

layout! {
    enum PartitionCommand {
        2 => EndStream { stream } since FIRST,
        3 => ForgetSkipped { below } since FIRST,
        4 => Configure { partition, partitions: read_nonzero } since FIRST,
        5 => Tick { elapsed_ms } since FIRST,
        6 => OutboxDone { target, upto } since FIRST,
        7 => Trim { upto, keep } since FIRST,
        8 => ForgetKept { positions } since FIRST,
        9 => EvictUpTo { upto, lost } since FIRST,
        10 => Assign { assignments } since FIRST,
        11 => DropMembers { join_ids } since FIRST,
        20 => SetLimits(limits) since FIRST with (limits),
        21 => DropQueued { losses } since FIRST,
        22 => Evict { positions, lost } since FIRST,
        23 => RaiseVersion { to } since FIRST with (to),
        24 => SetEvents { is_on } since SESSION_EVENTS,
        25 => EmitEvents since SESSION_EVENTS,
        26 => AnnounceQueued { partition, late, messages } since SESSION_EVENTS,
        27 => ComputeDigest { part, parts: read_nonzero } since REPLICA_COMPARISON,
        28 => AssignInOrder { assignments } since ORDERED_SHARES,
        29 => ExpireRetained { now_ms } since RETAINED_EXPIRY,
        30 => ConfirmMemberships { upto } since MEMBERSHIPS,
        31 => CompleteErasures { upto, now_ms } since ERASURE_RECORD,
        32 => TrimErasureRecord(limits) since ERASURE_RECORD,
        33 => Backfill(step) since MEMBERSHIP_DIRECTORY,
        34 => DeferErasures { upto, cleared, now_ms } since DEFERRED_ERASURES,
        35 => EmitConnectionEvents { now_ms, is_on } since CONNECTION_EVENTS,
        40 => Push(step) since PUSH_EVENTS,
        41 => Withdraw(step) since WITHDRAWALS,
        42 => PushPreviews { step, events } since COPY_ERASURES,
        43 => WithdrawQueued { step, queue } since QUEUED_WITHDRAWALS,
        50 => FlagLoss { topics } since LOSS_FLAGS,
        51 => FlagReaders { targets, upto } since LOSS_FLAGS,
        60 => History(command) since HISTORY with (command),
        61 => ReleaseErasures { upto } since ERASURE,
        62 => ForgetErasures { upto } since ERASURE,
        63 => AnnounceErasures { upto } since FORMER_CHAT_NOTICES,
        65 => Sinks(command) since SINKS with (command),
        66 => Letters(command) since DEAD_LETTERS,
    }
    except {
        // The records of a batch have their own formats.
        Append(append) since FIRST,
    }
}
layout! { struct GroupAssignments { group, upto, assignments } }
layout! { struct Assignment { position, member, qos } }
layout! { struct OrderedAssignments { group, round, upto, topics } }
layout! { struct TopicAssignments { topic, member, messages, behind } }
layout! { struct QueuedMessage { topic, position } }
layout! { struct RecordLimits { from_ms, bytes_max } }
layout! { struct BackfillStep { stage, users, owners } }

impl Append {
    /// Adds `parts` to the records, and encodes the batch as a log entry, with a single copy. The
    /// records are then a slice of that entry. [`count`](Self::count) must already include them.
    pub fn encode_with(&mut self, parts: &[Bytes]) -> Bytes {
        let bytes = self.records.len() + parts.iter().map(Bytes::len).sum::<usize>();
        let mut out = BytesMut::with_capacity(bytes + 64);
        out.put_u8(APPEND);
        self.encode(&mut out);
        parts.iter().for_each(|part| out.extend_from_slice(part));
        let command = out.freeze();
        self.records = command.slice(command.len() - bytes..);
        command
    }
}

impl PartitionCommand {
    /// Encodes the command as a log entry.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Append(append) => {
                out.reserve(append.records.len() + 64);
                out.put_u8(APPEND);
                append.encode(&mut out);
            }
            _ => self.put_listed(&mut out),
        }
        out.freeze()
    }

    /// Decodes a log entry. A batch's records stay encoded, as a slice of `bytes`.
    ///
    /// # Errors
    /// The bytes are invalid, or of a newer data format.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let buf = &mut bytes.clone();
        let command = match read_u8(buf, "command kind")? {
            APPEND => Self::Append(Append::decode(buf)?),
            kind => Self::read_listed(kind, buf, "command kind")?,
        };
        finish(buf, "command")?;
        Ok(command)
    }
}

fn read_nonzero<T: Wire + Copy + Into<u64>>(buf: &mut Bytes, what: &'static str) -> Decoded<T> {
    let number = T::read(buf, what)?;
    if number.into() == 0 {
        return Err(DecodeError::new(what, "zero"));
    }
    Ok(number)
}
