//! The records that schedule a message for later, or cancel that. Since data format 5.

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{Text, TopicName};

use super::{Publish, Record, read_position};
use crate::wire::{put_option, put_text, read_option, read_text, read_topic, read_u8, read_u64};
use crate::{DecodeError, Position};

/// A change of a partition's scheduled messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScheduleRecord {
    /// Stores a message until it is due. Fences, QoS 2 identifiers and idempotency keys apply as to a publish.
    Add {
        /// In Unix milliseconds.
        due_ms: u64,
        /// Decides how the permission is checked again when the message is due.
        permit: Permit,
        /// Those of the sending node's configuration.
        limits: ScheduleLimits,
        /// The message, with its real topic.
        publish: Publish,
    },
    /// Removes the message that was added at a position. It is [refused](crate::partition::Outcome::refused) if there is none.
    Cancel(Position),
    /// Removes all messages of a user.
    CancelUser(Text),
    /// Commits the [erasure](crate::Erasure::Message) of a scheduled message, so that no restore brings it back either. It is
    /// [refused](crate::partition::Outcome::refused), but still erases, if the message is not waiting any more. Since data format 6.
    Erase {
        /// The message's topic.
        topic: TopicName,
        /// Where it was added.
        position: Position,
        /// The user whose limit on deletes applies.
        user: Option<Text>,
        /// In Unix milliseconds.
        at_ms: u64,
    },
}

/// The source of a publisher's permission, as far as it can be checked without the publisher's credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Permit {
    /// The HTTP API, or a superuser of an external authenticator: only a ban stops the message.
    Unrestricted = 0,
    /// A user of the cluster, who must still exist and be allowed by the ACL or a membership.
    User = 1,
    /// Any other client without rules of its own: the ACL or a membership must allow it.
    Client = 2,
    /// A client whose own rules do not allow the message: an ACL rule or a membership must, even in a cluster without rules.
    RestrictedClient = 3,
    /// A client whose own rules allow the message: no ACL rule may deny it.
    OwnRules = 4,
    /// A client whose own rules exclude the ACL, and do not allow the message: a membership must.
    Member = 5,
}

/// The limits on the scheduled messages of one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduleLimits {
    /// For all of them.
    pub all: ScheduleSize,
    /// For those of one user.
    pub user: ScheduleSize,
}

/// An amount of scheduled messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScheduleSize {
    /// Their number.
    pub messages: u64,
    /// The size of their records.
    pub bytes: u64,
}

const ADD: u8 = 1;
const CANCEL: u8 = 2;
const CANCEL_USER: u8 = 3;
const ERASE: u8 = 4;

impl ScheduleRecord {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Add {
                due_ms,
                permit,
                limits: ScheduleLimits { all, user },
                publish,
            } => {
                out.put_slice(&[ADD, *permit as u8]);
                for number in [*due_ms, all.messages, all.bytes, user.messages, user.bytes] {
                    out.put_u64_le(number);
                }
                publish.encode(out);
            }
            Self::Cancel(position) => {
                out.put_u8(CANCEL);
                out.put_u64_le(position.0);
            }
            Self::CancelUser(user) => {
                out.put_u8(CANCEL_USER);
                put_text(out, user);
            }
            Self::Erase {
                topic,
                position,
                user,
                at_ms,
            } => {
                out.put_u8(ERASE);
                put_text(out, topic.as_str());
                out.put_u64_le(position.0);
                put_option(out, user.as_deref(), put_text);
                out.put_u64_le(*at_ms);
            }
        }
    }

    pub(super) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        let size = |buf: &mut Bytes| {
            Ok(ScheduleSize {
                messages: read_u64(buf, "limit")?,
                bytes: read_u64(buf, "limit")?,
            })
        };
        Ok(match read_u8(buf, "schedule record")? {
            ADD => Self::Add {
                permit: Permit::decode(buf)?,
                due_ms: read_u64(buf, "due time")?,
                limits: ScheduleLimits {
                    all: size(buf)?,
                    user: size(buf)?,
                },
                publish: Publish::decode(buf)?,
            },
            CANCEL => Self::Cancel(read_position(buf)?),
            CANCEL_USER => Self::CancelUser(read_text(buf, "user name")?),
            ERASE => Self::Erase {
                topic: read_topic(buf, "erased topic")?,
                position: read_position(buf)?,
                user: read_option(buf, "user name", |buf| read_text(buf, "user name"))?,
                at_ms: read_u64(buf, "time of an erasure")?,
            },
            _ => return Err(DecodeError::new("schedule record", "unknown")),
        })
    }
}

impl From<ScheduleRecord> for Record {
    fn from(record: ScheduleRecord) -> Self {
        Self::Schedule(Box::new(record))
    }
}

impl Permit {
    pub(crate) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        let (number, all) = (
            read_u8(buf, "permit")?,
            [
                Self::Unrestricted,
                Self::User,
                Self::Client,
                Self::RestrictedClient,
                Self::OwnRules,
                Self::Member,
            ],
        );
        all.into_iter()
            .find(|it| *it as u8 == number)
            .ok_or(DecodeError::new("permit", "unknown"))
    }
}
