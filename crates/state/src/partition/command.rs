//! The commands of a partition and their bytes.

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{QoS, TopicName};

use super::append::Append;
use super::limits::PartitionLimits;
use super::push::PushStep;
use super::sessions::{Loss, QueuedMessage};
use crate::record::{put_lost_topics, read_join_id, read_lost_topics, read_position};
use crate::wire::{
    finish, put_count, put_node, put_text, read_bool, read_epoch, read_list, read_node, read_qos,
    read_topic, read_u8, read_u16, read_u32, read_u64,
};
use crate::{
    DecodeError, Epoch, JoinId, LostTopic, NodeIncarnation, PartitionId, Position, ShareGroupId,
    Version,
};

/// A command of a partition's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartitionCommand {
    /// A batch of records of one stream.
    Append(Append),
    /// A life of a node was declared ended. Ends a bounded number of connections: to be repeated while the life is one of the
    /// [holders](super::PartitionState::holders).
    EndStream {
        /// Stream of that life.
        stream: NodeIncarnation,
    },
    /// Log entries below an index are purged everywhere; what readers must skip below it need not be remembered.
    ForgetSkipped {
        /// First index that may still be read.
        below: u64,
    },
    /// Which partition this is, of how many. Proposed by a leader while the state [does not know](super::PartitionState::configured); only
    /// the first one counts.
    Configure {
        /// The partition whose log holds this command.
        partition: PartitionId,
        /// All of the cluster.
        partitions: u16,
    },
    /// What this partition takes at most, from now on. Proposed by a leader whose configuration says so while the state
    /// [knows](super::PartitionState::limits) something else.
    SetLimits(PartitionLimits),
    /// Too much waits for some Sessions that are stored here.
    DropQueued {
        /// One per Session.
        losses: Vec<Loss>,
    },
    /// Time passed, by a leader's monotonic clock. Proposed about once a second while the state [has timers](super::PartitionState::has_timers).
    Tick {
        /// Since the leader's last tick; more than [`TICK_MS_MAX`](super::TICK_MS_MAX) counts as that.
        elapsed_ms: u32,
    },
    /// Batches of the outbox are committed where they were to go.
    OutboxDone {
        /// Partition that has committed them.
        target: PartitionId,
        /// Up to and including this sequence number.
        upto: u64,
    },
    /// What of the log up to an index is still needed. Replicas copy it into rows; then the log may be purged up to there.
    Trim {
        /// Index, inclusive.
        upto: u64,
        /// Needed messages, ascending, all at or below `upto` and above what was trimmed before.
        keep: Vec<Position>,
    },
    /// A limit: every message up to a place goes, needed or not.
    EvictUpTo {
        /// The last position that is removed.
        upto: Position,
        /// What of that is told to the Sessions.
        lost: Vec<LostTopic>,
    },
    /// A limit: these kept messages go, needed or not.
    Evict {
        /// Positions of the messages; none, if it only tells of what an earlier command removed.
        positions: Vec<Position>,
        /// What of that is told to the Sessions.
        lost: Vec<LostTopic>,
    },
    /// Kept messages that nobody needs any more.
    ForgetKept {
        /// Positions of the messages.
        positions: Vec<Position>,
    },
    /// Lets the replicas clear their disks: the log is trimmed past the erasures up to a position, and their messages are no longer kept.
    /// Since version 4.
    ReleaseErasures {
        /// The position of the last erasure.
        upto: Position,
    },
    /// Every replica has cleared its disk of the messages of these erasures. Since version 4.
    ForgetErasures {
        /// The position of the last erasure.
        upto: Position,
    },
    /// Members of share groups get messages that are in the log. What another deal or the members' going has overtaken does not count.
    Assign {
        /// One entry for each share group that is dealt to.
        assignments: Vec<GroupAssignments>,
    },
    /// The same for groups that keep the messages of each topic in order. Since version 3.
    AssignInOrder {
        /// One entry for each share group that is dealt to.
        assignments: Vec<OrderedAssignments>,
    },
    /// The cluster's version was raised: what `apply` makes of records from here on may follow it. Proposed by a leader while the state is of an
    /// [older one](super::PartitionState::version).
    RaiseVersion {
        /// A version that is not above the partition's changes nothing.
        to: Version,
    },
    /// What happens to Sessions here is told from now on, or not any more. Proposed by a leader whose configuration says so while the state
    /// [does](super::PartitionState::emits_events) something else. Since version 2.
    SetEvents {
        /// True starts the events, false stops them.
        is_on: bool,
    },
    /// These messages are committed in a partition, and nobody knows yet whether one of the Sessions here [waits](super::PartitionState::is_unannounced)
    /// for them. Since version 2.
    AnnounceQueued {
        /// The partition whose log holds the messages.
        partition: PartitionId,
        /// Whether they have been there for some seconds.
        late: bool,
        /// The latest of each topic.
        messages: Vec<QueuedMessage>,
    },
    /// It is time to tell what has [happened](super::PartitionState::has_pending_events). Since version 2.
    EmitEvents,
    /// Changes the history rules or a floor. Since version 4.
    History(super::HistoryCommand),
    /// Changes the sinks, or moves the cursor of one. Since version 4.
    Sinks(Box<super::SinkCommand>),
    /// Publishes push events, and moves their [cursor](super::PartitionState::push_cursor). Since version 4.
    Push(Box<PushStep>),
    /// Replicas are compared: each makes a [digest](super::PartitionState::digest) of the rows that fall into one part of so many. Since version 3.
    ComputeDigest {
        /// Which part, counted from 0.
        part: u32,
        /// Of how many.
        parts: u32,
    },
    /// Memberships that their Sessions know nothing of, and nobody will end: those that no connection has, and that were joined last under
    /// that epoch.
    DropMembers {
        /// Each with the epoch under which it was joined last.
        join_ids: Vec<(JoinId, Epoch)>,
    },
    /// Removes a bounded number of expired retained messages. A leader repeats it while the
    /// [next expiry](super::PartitionState::next_retained_expiry_ms) has passed. Since version 4.
    ExpireRetained {
        /// The leader's wall clock, milliseconds since 1970.
        now_ms: u64,
    },
    /// The changes of topic memberships up to a revision are in effect on all sessions and connections. Since version 4.
    ConfirmMemberships {
        /// The revision, inclusive.
        upto: Position,
    },
}

/// Messages of one share group that are dealt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupAssignments {
    /// The share group whose members get the messages.
    pub group: ShareGroupId,
    /// Every message of the group up to here is dealt, with these: those between where it was before and here that are not among them are
    /// not the group's.
    pub upto: Position,
    /// Messages above where the group was, and such as were returned to it.
    pub assignments: Vec<Assignment>,
}

/// A message for a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Assignment {
    /// Where the message is in this partition's log.
    pub position: Position,
    /// Who gets it.
    pub member: JoinId,
    /// QoS of its PUBLISH.
    pub qos: QoS,
}

/// Messages of one share group that keeps order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderedAssignments {
    /// The share group whose members get the messages.
    pub group: ShareGroupId,
    /// The group's [round](super::ShareGroup::round) when this was planned. In another one, nothing of it counts.
    pub round: u64,
    /// As in [`GroupAssignments`], but for the topics that are behind.
    pub upto: Position,
    /// What is dealt, and which topics come to be behind, or are not any more.
    pub topics: Vec<TopicAssignments>,
}

/// Messages of one topic for a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicAssignments {
    /// Topic of the messages.
    pub topic: TopicName,
    /// Who gets them: whoever has some of the topic already, else anybody.
    pub member: JoinId,
    /// With the QoS of the PUBLISH, ascending. None if the topic only comes to be behind.
    pub messages: Vec<(Position, QoS)>,
    /// From here on, messages of the topic wait that are not beyond `upto`.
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

impl PartitionCommand {
    /// The version that brought this command.
    #[must_use]
    pub const fn version(&self) -> Version {
        match self {
            Self::RaiseVersion { to } => *to,
            // A command of a later version is named here.
            Self::SetEvents { .. } | Self::EmitEvents | Self::AnnounceQueued { .. } => {
                Version::SECOND
            }
            Self::SetLimits(limits) if limits.keys_max < u64::MAX => Version::SECOND,
            Self::ReleaseErasures { .. } | Self::ForgetErasures { .. } => Version::FOURTH,
            Self::ComputeDigest { .. } | Self::AssignInOrder { .. } => Version::THIRD,
            Self::ExpireRetained { .. } | Self::Push(_) | Self::ConfirmMemberships { .. } => {
                Version::FOURTH
            }
            Self::History(command) => command.version(),
            Self::Sinks(_) => Version::FOURTH,
            _ => Version::FIRST,
        }
    }

    /// The command's bytes, as they stand in the log.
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
                put_count(&mut out, losses.len());
                losses.iter().for_each(|loss| loss.encode(&mut out));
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
            Self::Assign { assignments } => {
                out.put_u8(ASSIGN);
                put_count(&mut out, assignments.len());
                for group in assignments {
                    put_group(&mut out, group);
                }
            }
            Self::AssignInOrder { assignments } => {
                out.put_u8(ASSIGN_IN_ORDER);
                put_count(&mut out, assignments.len());
                for group in assignments {
                    put_ordered(&mut out, group);
                }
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
                put_count(&mut out, messages.len());
                for QueuedMessage { topic, position } in messages {
                    put_text(&mut out, topic.as_str());
                    out.put_u64_le(position.0);
                }
            }
            Self::ComputeDigest { part, parts } => {
                out.put_u8(COMPUTE_DIGEST);
                out.put_u32_le(*part);
                out.put_u32_le(*parts);
            }
            Self::DropMembers { join_ids } => {
                out.put_u8(DROP_MEMBERS);
                put_count(&mut out, join_ids.len());
                for (join_id, epoch) in join_ids {
                    out.put_u64_le(join_id.0.0);
                    out.put_u64_le(epoch.0);
                }
            }
        }
        out.freeze()
    }

    /// The reverse of [`encode`](Self::encode); a batch's records are a slice of `bytes`.
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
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
    put_count(out, group.assignments.len());
    for assignment in &group.assignments {
        out.put_u64_le(assignment.position.0);
        out.put_u64_le(assignment.member.0.0);
        out.put_u8(assignment.qos as u8);
    }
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
    put_count(out, group.topics.len());
    for assignments in &group.topics {
        put_text(out, assignments.topic.as_str());
        out.put_u64_le(assignments.member.0.0);
        put_count(out, assignments.messages.len());
        for (position, qos) in &assignments.messages {
            out.put_u64_le(position.0);
            out.put_u8(*qos as u8);
        }
        out.put_u8(u8::from(assignments.behind.is_some()));
        if let Some(after) = assignments.behind {
            out.put_u64_le(after.0);
        }
    }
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
                behind: match read_bool(buf, "assignment")? {
                    true => Some(read_position(buf)?),
                    false => None,
                },
            })
        })?,
    })
}

fn put_positions(out: &mut BytesMut, positions: &[Position]) {
    put_count(out, positions.len());
    for position in positions {
        out.put_u64_le(position.0);
    }
}

fn read_positions(buf: &mut Bytes) -> Result<Vec<Position>, DecodeError> {
    read_list(buf, "positions", |buf| {
        read_u64(buf, "position").map(Position)
    })
}
