//! The records that tell a chat's partition where it has members, and a user's partition where the user has persistent sessions.

use sha2::{Digest as _, Sha256};

use crate::wire::layout;
use crate::{PartitionId, Position, Record, TopicMembershipRecord};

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

impl FilterHash {
    /// The function is part of the stored format.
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

layout! { struct FilterHash(u32) }
layout! { struct UserDigest([u8; 16]) }
layout! {
    enum DirectoryRecord {
        1 => AddMembers(entries) since MEMBERSHIP_DIRECTORY,
        2 => RemoveMembers(hash, partition) since MEMBERSHIP_DIRECTORY,
        3 => AddSessions { user, partition, at } since MEMBERSHIP_DIRECTORY,
        4 => RemoveSessions { user, partition, at } since MEMBERSHIP_DIRECTORY,
    }
}
