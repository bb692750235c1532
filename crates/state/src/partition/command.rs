//! The commands of a partition's Raft log, and their encoding.

#[rustfmt::skip]
mod version;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{QoS, TopicName};

use super::append::Append;
use super::limits::PartitionLimits;
use super::push::PushStep;
use super::sessions::{Loss, QueuedMessage};
use super::{Backfill, BackfillStep, RecordLimits};
use crate::record::{
    put_lost_topics, put_positions, read_join_id, read_lost_topics, read_position, read_positions,
};
use crate::wire::{
    finish, put_list, put_node, put_option, put_text, read_bool, read_epoch, read_list, read_node,
    read_option, read_qos, read_text, read_topic, read_u8, read_u16, read_u32, read_u64,
};
use crate::{
    DecodeError, Epoch, JoinId, LostTopic, NodeIncarnation, PartitionId, Position, ShareGroupId,
    Version,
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
    /// Forgets erasures whose messages every replica has scrubbed from its disk.
    ForgetErasures {
        /// The position of the last erasure.
        upto: Position,
    },
    /// As [`ForgetErasures`](Self::ForgetErasures), but adds them to the record of erasures.
    CompleteErasures {
        /// The position of the last erasure.
        upto: Position,
        /// The leader's wall clock, in Unix milliseconds.
        now_ms: u64,
    },
    /// As [`CompleteErasures`](Self::CompleteErasures), but the erasures of topics and users stay pending while old history has their messages.
    DeferErasures {
        /// The position of the last erasure whose batch every replica has completed.
        upto: Position,
        /// The position of the last one for which every replica has rewritten its old history too.
        cleared: Position,
        /// The leader's wall clock, in Unix milliseconds.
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
    /// Changes the history rules or a floor.
    History(super::HistoryCommand),
    /// Changes the sinks, or moves the cursor of one.
    Sinks(Box<super::SinkCommand>),
    /// Publishes push events, and moves their [cursor](super::PartitionState::push_cursor).
    Push(Box<PushStep>),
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
        /// The leader's wall clock, in Unix milliseconds.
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
const END_STREAM: u8 = 2;
const FORGET_SKIPPED: u8 = 3;
const CONFIGURE: u8 = 4;
const TICK: u8 = 5;
const OUTBOX_DONE: u8 = 6;
const TRIM: u8 = 7;
const FORGET_KEPT: u8 = 8;
const EVICT_UP_TO: u8 = 9;
const SET_LIMITS: u8 = 20;
const DROP_QUEUED: u8 = 21;
const ASSIGN: u8 = 10;
const DROP_MEMBERS: u8 = 11;
const EVICT: u8 = 22;
const RELEASE_ERASURES: u8 = 61;
const FORGET_ERASURES: u8 = 62;
const RAISE_VERSION: u8 = 23;
const SET_EVENTS: u8 = 24;
const EMIT_EVENTS: u8 = 25;
const ANNOUNCE_QUEUED: u8 = 26;
const COMPUTE_DIGEST: u8 = 27;
const ASSIGN_IN_ORDER: u8 = 28;
const EXPIRE_RETAINED: u8 = 29;
const PUSH: u8 = 40;
const HISTORY: u8 = 60;
const SINKS: u8 = 65;
const CONFIRM_MEMBERSHIPS: u8 = 30;
const COMPLETE_ERASURES: u8 = 31;
const TRIM_ERASURE_RECORD: u8 = 32;
const BACKFILL: u8 = 33;
const DEFER_ERASURES: u8 = 34;

impl PartitionCommand {
    /// Encodes the command as a log entry.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Append(append) => {
                out.reserve(append.records.len() + 64);
                out.put_u8(APPEND);
                append.encode(&mut out);
            }
            Self::EndStream { stream } => {
                out.put_u8(END_STREAM);
                put_node(&mut out, *stream);
            }
            Self::ForgetSkipped { below } => {
                out.put_u8(FORGET_SKIPPED);
                out.put_u64_le(*below);
            }
            Self::Configure {
                partition,
                partitions,
            } => {
                out.put_u8(CONFIGURE);
                out.put_u16_le(partition.0);
                out.put_u16_le(*partitions);
            }
            Self::SetLimits(limits) => {
                out.put_u8(SET_LIMITS);
                limits.encode(&mut out);
            }
            Self::DropQueued { losses } => {
                out.put_u8(DROP_QUEUED);
                put_list(&mut out, losses, |out, loss| loss.encode(out));
            }
            Self::Tick { elapsed_ms } => {
                out.put_u8(TICK);
                out.put_u32_le(*elapsed_ms);
            }
            Self::OutboxDone { target, upto } => {
                out.put_u8(OUTBOX_DONE);
                out.put_u16_le(target.0);
                out.put_u64_le(*upto);
            }
            Self::Trim { upto, keep } => {
                out.put_u8(TRIM);
                out.put_u64_le(*upto);
                put_positions(&mut out, keep);
            }
            Self::EvictUpTo { upto, lost } => {
                out.put_u8(EVICT_UP_TO);
                out.put_u64_le(upto.0);
                put_lost_topics(&mut out, lost);
            }
            Self::Evict { positions, lost } => {
                out.put_u8(EVICT);
                put_positions(&mut out, positions);
                put_lost_topics(&mut out, lost);
            }
            Self::ForgetKept { positions } => {
                out.put_u8(FORGET_KEPT);
                put_positions(&mut out, positions);
            }
            Self::ReleaseErasures { upto } => {
                out.put_u8(RELEASE_ERASURES);
                out.put_u64_le(upto.0);
            }
            Self::ForgetErasures { upto } => {
                out.put_u8(FORGET_ERASURES);
                out.put_u64_le(upto.0);
            }
            Self::CompleteErasures { upto, now_ms } => {
                out.put_u8(COMPLETE_ERASURES);
                out.put_u64_le(upto.0);
                out.put_u64_le(*now_ms);
            }
            Self::DeferErasures {
                upto,
                cleared,
                now_ms,
            } => {
                out.put_u8(DEFER_ERASURES);
                out.put_u64_le(upto.0);
                out.put_u64_le(cleared.0);
                out.put_u64_le(*now_ms);
            }
            Self::TrimErasureRecord(RecordLimits { from_ms, bytes_max }) => {
                out.put_u8(TRIM_ERASURE_RECORD);
                out.put_u64_le(*from_ms);
                out.put_u64_le(*bytes_max);
            }
            Self::Assign { assignments } => {
                out.put_u8(ASSIGN);
                put_list(&mut out, assignments, put_group);
            }
            Self::AssignInOrder { assignments } => {
                out.put_u8(ASSIGN_IN_ORDER);
                put_list(&mut out, assignments, put_ordered);
            }
            Self::RaiseVersion { to } => {
                out.put_u8(RAISE_VERSION);
                out.put_u32_le(to.0);
            }
            Self::SetEvents { is_on } => {
                out.put_u8(SET_EVENTS);
                out.put_u8(u8::from(*is_on));
            }
            Self::History(command) => {
                out.put_u8(HISTORY);
                command.encode(&mut out);
            }
            Self::Sinks(command) => {
                out.put_u8(SINKS);
                command.encode(&mut out);
            }
            Self::EmitEvents => out.put_u8(EMIT_EVENTS),
            Self::Push(step) => {
                out.put_u8(PUSH);
                step.encode(&mut out);
            }
            Self::ConfirmMemberships { upto } => {
                out.put_u8(CONFIRM_MEMBERSHIPS);
                out.put_u64_le(upto.0);
            }
            Self::Backfill(step) => {
                out.put_slice(&[BACKFILL, step.stage as u8]);
                for names in [&step.users, &step.owners] {
                    put_list(&mut out, names, |out, name| put_text(out, name));
                }
            }
            Self::ExpireRetained { now_ms } => {
                out.put_u8(EXPIRE_RETAINED);
                out.put_u64_le(*now_ms);
            }
            Self::AnnounceQueued {
                partition,
                late,
                messages,
            } => {
                out.put_u8(ANNOUNCE_QUEUED);
                out.put_u16_le(partition.0);
                out.put_u8(u8::from(*late));
                put_list(&mut out, messages, |out, queued| {
                    put_text(out, queued.topic.as_str());
                    out.put_u64_le(queued.position.0);
                });
            }
            Self::ComputeDigest { part, parts } => {
                out.put_u8(COMPUTE_DIGEST);
                out.put_u32_le(*part);
                out.put_u32_le(*parts);
            }
            Self::DropMembers { join_ids } => {
                out.put_u8(DROP_MEMBERS);
                put_list(&mut out, join_ids, |out, (join_id, epoch)| {
                    out.put_u64_le(join_id.0.0);
                    out.put_u64_le(epoch.0);
                });
            }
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
            END_STREAM => Self::EndStream {
                stream: read_node(buf, "stream")?,
            },
            FORGET_SKIPPED => Self::ForgetSkipped {
                below: read_u64(buf, "index")?,
            },
            CONFIGURE => Self::Configure {
                partition: PartitionId(read_u16(buf, "partition")?),
                partitions: match read_u16(buf, "partitions")? {
                    0 => return Err(DecodeError::new("partitions", "zero")),
                    partitions => partitions,
                },
            },
            SET_LIMITS => Self::SetLimits(PartitionLimits::decode(buf)?),
            DROP_QUEUED => Self::DropQueued {
                losses: read_list(buf, "losses", Loss::decode)?,
            },
            TICK => Self::Tick {
                elapsed_ms: read_u32(buf, "elapsed time")?,
            },
            OUTBOX_DONE => Self::OutboxDone {
                target: PartitionId(read_u16(buf, "partition")?),
                upto: read_u64(buf, "sequence number")?,
            },
            TRIM => Self::Trim {
                upto: read_u64(buf, "index")?,
                keep: read_positions(buf)?,
            },
            EVICT_UP_TO => Self::EvictUpTo {
                upto: Position(read_u64(buf, "position")?),
                lost: read_lost_topics(buf)?,
            },
            EVICT => Self::Evict {
                positions: read_positions(buf)?,
                lost: read_lost_topics(buf)?,
            },
            FORGET_KEPT => Self::ForgetKept {
                positions: read_positions(buf)?,
            },
            RELEASE_ERASURES => Self::ReleaseErasures {
                upto: read_position(buf)?,
            },
            FORGET_ERASURES => Self::ForgetErasures {
                upto: read_position(buf)?,
            },
            COMPLETE_ERASURES => Self::CompleteErasures {
                upto: read_position(buf)?,
                now_ms: read_u64(buf, "time of an erasure")?,
            },
            DEFER_ERASURES => Self::DeferErasures {
                upto: read_position(buf)?,
                cleared: read_position(buf)?,
                now_ms: read_u64(buf, "time of an erasure")?,
            },
            TRIM_ERASURE_RECORD => Self::TrimErasureRecord(RecordLimits {
                from_ms: read_u64(buf, "time of an erasure")?,
                bytes_max: read_u64(buf, "size of the record")?,
            }),
            ASSIGN => Self::Assign {
                assignments: read_list(buf, "assignments", read_group)?,
            },
            ASSIGN_IN_ORDER => Self::AssignInOrder {
                assignments: read_list(buf, "assignments", read_ordered)?,
            },
            RAISE_VERSION => Self::RaiseVersion {
                to: Version(read_u32(buf, "version")?),
            },
            SET_EVENTS => Self::SetEvents {
                is_on: read_bool(buf, "events")?,
            },
            EMIT_EVENTS => Self::EmitEvents,
            HISTORY => Self::History(super::HistoryCommand::decode(buf)?),
            SINKS => Self::Sinks(Box::new(super::SinkCommand::decode(buf)?)),
            PUSH => Self::Push(Box::new(PushStep::decode(buf)?)),
            CONFIRM_MEMBERSHIPS => Self::ConfirmMemberships {
                upto: read_position(buf)?,
            },
            BACKFILL => Self::Backfill(Box::new(BackfillStep {
                stage: Backfill::decode(buf)?,
                users: read_list(buf, "users", |buf| read_text(buf, "user name"))?,
                owners: read_list(buf, "owners", |buf| read_text(buf, "user name"))?,
            })),
            EXPIRE_RETAINED => Self::ExpireRetained {
                now_ms: read_u64(buf, "wall clock")?,
            },
            ANNOUNCE_QUEUED => Self::AnnounceQueued {
                partition: PartitionId(read_u16(buf, "partition")?),
                late: read_bool(buf, "queued messages")?,
                messages: read_list(buf, "queued messages", |buf| {
                    Ok(QueuedMessage {
                        topic: read_topic(buf, "topic name")?,
                        position: read_position(buf)?,
                    })
                })?,
            },
            COMPUTE_DIGEST => Self::ComputeDigest {
                part: read_u32(buf, "part of the state")?,
                parts: match read_u32(buf, "parts of the state")? {
                    0 => return Err(DecodeError::new("parts of the state", "zero")),
                    parts => parts,
                },
            },
            DROP_MEMBERS => Self::DropMembers {
                join_ids: read_list(buf, "share members", |buf| {
                    Ok((read_join_id(buf)?, read_epoch(buf)?))
                })?,
            },
            _ => return Err(DecodeError::new("command kind", "unknown")),
        };
        finish(buf, "command")?;
        Ok(command)
    }
}

fn put_group(out: &mut BytesMut, group: &GroupAssignments) {
    out.put_u64_le(group.group.0.0);
    out.put_u64_le(group.upto.0);
    put_list(out, &group.assignments, |out, assignment| {
        out.put_u64_le(assignment.position.0);
        out.put_u64_le(assignment.member.0.0);
        out.put_u8(assignment.qos as u8);
    });
}

fn read_group(buf: &mut Bytes) -> Result<GroupAssignments, DecodeError> {
    Ok(GroupAssignments {
        group: ShareGroupId(read_position(buf)?),
        upto: read_position(buf)?,
        assignments: read_list(buf, "assignments", |buf| {
            Ok(Assignment {
                position: read_position(buf)?,
                member: read_join_id(buf)?,
                qos: read_qos(buf, "assignment")?,
            })
        })?,
    })
}

fn put_ordered(out: &mut BytesMut, group: &OrderedAssignments) {
    out.put_u64_le(group.group.0.0);
    out.put_u64_le(group.round);
    out.put_u64_le(group.upto.0);
    put_list(out, &group.topics, |out, assignments| {
        put_text(out, assignments.topic.as_str());
        out.put_u64_le(assignments.member.0.0);
        put_list(out, &assignments.messages, |out, (position, qos)| {
            out.put_u64_le(position.0);
            out.put_u8(*qos as u8);
        });
        put_option(out, assignments.behind, |out, it| out.put_u64_le(it.0));
    });
}

fn read_ordered(buf: &mut Bytes) -> Result<OrderedAssignments, DecodeError> {
    Ok(OrderedAssignments {
        group: ShareGroupId(read_position(buf)?),
        round: read_u64(buf, "round")?,
        upto: read_position(buf)?,
        topics: read_list(buf, "assignments", |buf| {
            Ok(TopicAssignments {
                topic: read_topic(buf, "topic name")?,
                member: read_join_id(buf)?,
                messages: read_list(buf, "assignments", |buf| {
                    Ok((read_position(buf)?, read_qos(buf, "assignment")?))
                })?,
                behind: read_option(buf, "assignment", read_position)?,
            })
        })?,
    })
}
