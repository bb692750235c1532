//! The records that tell a chat's partition where it has members, and a user's partition where the user has persistent sessions. Since data
//! format 6.

use bytes::{BufMut, Bytes, BytesMut};
use sha2::{Digest as _, Sha256};

use crate::wire::{
    put_list, put_place, read_array, read_list, read_place, read_u8, read_u16, read_u32,
};
use crate::{DecodeError, PartitionId, Position, Record, TopicMembershipRecord};

/// The CRC-32 of a filter, in which all from the first wildcard on counts as `#`. Filters with the same hash cost each other some work, and are never confused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilterHash(pub u32);

/// The first half of the SHA-256 of a user name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserDigest(pub [u8; 16]);

/// A change of the sets of partitions. Only an outbox sends removals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DirectoryRecord {
    /// In the partition of some chats: each of these partitions has a member of that chat, or is about to.
    AddMembers(Vec<(FilterHash, PartitionId)>),
    /// In the partition of a chat: a partition has no member of it any more.
    RemoveMembers(FilterHash, PartitionId),
    /// In the partition of a user: a partition has a persistent session of the user.
    AddSessions {
        /// The user.
        user: UserDigest,
        /// The partition of the session.
        partition: PartitionId,
        /// A position in its log at which the session existed.
        at: Position,
    },
    /// In the partition of a user: a partition has no persistent session of the user any more.
    RemoveSessions {
        /// The user.
        user: UserDigest,
        /// The partition that had sessions.
        partition: PartitionId,
        /// A position in its log at which it had none.
        at: Position,
    },
}

/// A topic may have thousands of levels. A wildcard after more than this many is not found.
const PREFIX_LEVELS_MAX: usize = 32;

const ADD_MEMBERS: u8 = 1;
const REMOVE_MEMBERS: u8 = 2;
const ADD_SESSIONS: u8 = 3;
const REMOVE_SESSIONS: u8 = 4;

impl FilterHash {
    /// The function is part of the stored format.
    #[must_use]
    pub fn of(filter: impl AsRef<[u8]>) -> Self {
        let filter = filter.as_ref();
        Self(match filter.iter().position(|it| b"+#".contains(it)) {
            Some(at) => crc32fast::hash(&[&filter[..at], b"#"].concat()),
            None => crc32fast::hash(filter),
        })
    }

    /// The hashes of all filters with a wildcard that can match a topic, each with the part before the wildcard.
    pub fn of_wildcards_for(topic: &str) -> impl Iterator<Item = (String, Self)> {
        // `a/#` also matches `a`.
        let path = format!("{topic}/");
        let ends = Vec::from_iter(path.match_indices('/').map(|it| it.0 + 1));
        let prefixes = [0]
            .into_iter()
            .chain(ends.into_iter().take(PREFIX_LEVELS_MAX));
        prefixes.map(move |end| {
            (
                path[..end].to_owned(),
                Self::of([&path[..end], "#"].concat()),
            )
        })
    }
}

impl UserDigest {
    /// The function is part of the stored format.
    #[must_use]
    pub fn of(user: &str) -> Self {
        let hash = Sha256::digest(user);
        Self(std::array::from_fn(|at| hash[at]))
    }
}

impl From<DirectoryRecord> for Record {
    fn from(record: DirectoryRecord) -> Self {
        Self::TopicMembership(Box::new(TopicMembershipRecord::Directory(record)))
    }
}

impl DirectoryRecord {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        let put_members = |out: &mut BytesMut, (hash, partition): &(FilterHash, PartitionId)| {
            out.put_u32_le(hash.0);
            out.put_u16_le(partition.0);
        };
        match self {
            Self::AddMembers(entries) => {
                out.put_u8(ADD_MEMBERS);
                put_list(out, entries, put_members);
            }
            Self::RemoveMembers(hash, partition) => {
                out.put_u8(REMOVE_MEMBERS);
                put_members(out, &(*hash, *partition));
            }
            Self::AddSessions {
                user,
                partition,
                at,
            }
            | Self::RemoveSessions {
                user,
                partition,
                at,
            } => {
                let is_added = matches!(self, Self::AddSessions { .. });
                out.put_u8(if is_added {
                    ADD_SESSIONS
                } else {
                    REMOVE_SESSIONS
                });
                out.put_slice(&user.0);
                put_place(out, (*partition, *at));
            }
        }
    }

    pub(super) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        const WHAT: &str = "directory record";
        let members = |buf: &mut Bytes| {
            Ok((
                FilterHash(read_u32(buf, WHAT)?),
                PartitionId(read_u16(buf, WHAT)?),
            ))
        };
        let sessions = |buf: &mut Bytes| Ok((UserDigest(read_array(buf, WHAT)?), read_place(buf)?));
        match read_u8(buf, WHAT)? {
            ADD_MEMBERS => read_list(buf, WHAT, members).map(Self::AddMembers),
            REMOVE_MEMBERS => {
                members(buf).map(|(hash, partition)| Self::RemoveMembers(hash, partition))
            }
            ADD_SESSIONS => sessions(buf).map(|(user, (partition, at))| Self::AddSessions {
                user,
                partition,
                at,
            }),
            REMOVE_SESSIONS => sessions(buf).map(|(user, (partition, at))| Self::RemoveSessions {
                user,
                partition,
                at,
            }),
            _ => Err(DecodeError::new(WHAT, "unknown")),
        }
    }
}
