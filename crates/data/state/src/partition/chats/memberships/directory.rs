//! Keeps the two sets that spare a change or a list the other partitions: [where a chat has members](super::member_partitions), and [where a
//! user has persistent sessions](super::session_partitions). ADR 45 has the reasons.
//!
//! A filter with a wildcard is entered in every partition.
//!
//! The node that takes a join or a CONNECT adds the entry first. Removals come through the outbox, and so may arrive after a newer addition:
//!
//! - The removal of sessions names a position in their partition, and spares an entry with a later one.
//! - The removal of members is unconditional. If one may have been on its way during a join, the join sends its entry again, behind it.

use std::ops::Range;

use bytes::Bytes;

use super::member_partitions::MemberPartitions;
use super::session_partitions::SessionPartitions;
use super::{MembershipHandler, TopicMemberships};
use crate::partition::{Changed, table};
use crate::wire::{finish, layout, read, read_position, read_u64};
use crate::{
    DecodeError, DirectoryRecord, FilterHash, PartitionId, Position, Record, UserDigest,
    partition_of,
};

/// How far a partition has come with the sessions and memberships that are older than the sets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Backfill {
    /// The cluster has an older data format, or no memberships.
    #[default]
    NotBegun = 0,
    /// Its entries are being sent to the other partitions.
    Sending = 1,
    /// They have all arrived.
    Sent = 2,
    /// All partitions have sent theirs, so this partition's sets are in use.
    Complete = 3,
}

#[derive(Debug, Default)]
pub(in crate::partition) struct Directory {
    pub(super) members: MemberPartitions,
    pub(super) sessions: SessionPartitions,
    pub(super) backfill: Backfill,
    /// The revision of the last change that sent a removal of members.
    last_removal: Position,
    /// The log index that confirmed it.
    removal_confirmed_at: u64,
}

impl TopicMemberships {
    /// The partitions that may have members of an exact filter of this partition, ascending; `None` if any may.
    pub fn member_partitions(&self, chat: &str) -> Option<Vec<PartitionId>> {
        let directory = &self.directory;
        (directory.backfill == Backfill::Complete)
            .then(|| directory.members.of(FilterHash::of(chat)))
    }

    /// Like [`member_partitions`](Self::member_partitions), including the members of filters with wildcards that match the topic.
    pub fn recipient_partitions(&self, topic: &str) -> Option<Vec<PartitionId>> {
        let mut all = self.member_partitions(topic)?;
        let members = &self.directory.members;
        all.extend(FilterHash::of_wildcards_for(topic).flat_map(|(_, hash)| members.of(hash)));
        all.sort_unstable();
        all.dedup();
        Some(all)
    }

    /// The partitions that may have persistent sessions of a user of this partition, ascending; `None` if any may.
    pub fn session_partitions(&self, user: &str) -> Option<Vec<PartitionId>> {
        let directory = &self.directory;
        (directory.backfill == Backfill::Complete).then(|| directory.sessions.of(user).collect())
    }
}

impl MembershipHandler<'_> {
    /// Whether an entry still stands that was added after this partition had committed `registered`.
    pub(super) fn is_still_registered(&self, registered: u64) -> bool {
        let table = &self.table;
        table.directory.last_removal <= table.confirmed
            && table.directory.removal_confirmed_at <= registered
    }

    /// Tells the partitions of a filter that this one has a member.
    pub(super) fn send_member(&mut self, filter: &str) {
        self.send_to_topics(filter, |here| {
            DirectoryRecord::AddMembers(vec![(FilterHash::of(filter), here)])
        });
    }

    /// Tells them that this one has no member, if that is so for all filters that share an entry with this one. Returns whether it did.
    pub(super) fn send_absence(&mut self, filter: &str, revision: Position) -> bool {
        let hash = FilterHash::of(filter);
        let partitions = self.outbox.configured().map_or(1, |(_, count)| count);
        let shares_entry = |other: &str| {
            let targets = entered_in(filter, partitions);
            FilterHash::of(other) == hash
                && entered_in(other, partitions).any(|it| targets.contains(&it))
        };
        let mut users = self.table.users.with_hash(hash, "");
        if users.any(|user| {
            user.get(filter).is_some() || user.entries().any(|it| shares_entry(it.text()))
        }) {
            return false;
        }
        drop(users);
        self.table.directory.last_removal = revision;
        self.changed.insert(vec![table::DIRECTORY]);
        self.send_to_topics(filter, |here| DirectoryRecord::RemoveMembers(hash, here));
        true
    }

    /// An unconfigured partition has yet to run its backfill.
    fn send_to_topics(
        &mut self,
        filter: &str,
        record: impl FnOnce(PartitionId) -> DirectoryRecord,
    ) {
        if let Some((here, partitions)) = self.outbox.configured() {
            let record = Record::from(record(here));
            for it in entered_in(filter, partitions) {
                self.outbox
                    .put_record(PartitionId(it), &record, self.changed);
            }
        }
    }

    /// Tells a user's partition whether this one has persistent sessions of the user after the entry `index`, if that is `expected`.
    pub(in crate::partition) fn send_sessions(&mut self, owner: &str, expected: bool, index: u64) {
        let Some((partition, partitions)) = self.outbox.configured() else {
            return;
        };
        if self.table.directory.backfill == Backfill::NotBegun
            || self.sessions.owners.has_persistent(owner) != expected
        {
            return;
        }
        let user = UserDigest::of(owner);
        let at = Position::end_of(index);
        let record = if expected {
            DirectoryRecord::AddSessions {
                user,
                partition,
                at,
            }
        } else {
            DirectoryRecord::RemoveSessions {
                user,
                partition,
                at,
            }
        };
        let target = partition_of(owner, partitions);
        self.outbox.put_record(target, &record.into(), self.changed);
    }
}

/// The partitions that have the entry of a filter.
pub(super) fn entered_in(filter: &str, partitions: u16) -> Range<u16> {
    let own = partition_of(filter, partitions).0;
    if filter.contains(['+', '#']) {
        0..partitions
    } else {
        own..own + 1
    }
}

impl Directory {
    pub(super) fn apply(&mut self, record: DirectoryRecord, changed: &mut Changed) {
        match record {
            DirectoryRecord::AddMembers(entries) => {
                for (hash, partition) in entries {
                    self.members.insert(hash, partition, changed);
                }
            }
            DirectoryRecord::RemoveMembers(hash, partition) => {
                self.members.remove(hash, partition, changed)
            }
            DirectoryRecord::AddSessions {
                user,
                partition,
                at,
            } => self.sessions.insert(user, partition, at, changed),
            DirectoryRecord::RemoveSessions {
                user,
                partition,
                at,
            } => self.sessions.remove(user, partition, at, changed),
        }
    }

    /// Notes that the entry `index` has raised the confirmed revision. Returns whether the row has changed.
    pub(super) fn confirm(&mut self, before: Position, after: Position, index: u64) -> bool {
        let is_covered = before < self.last_removal && self.last_removal <= after;
        if is_covered {
            self.removal_confirmed_at = index;
        }
        is_covered
    }

    pub(super) fn key(&self) -> Option<Vec<u8>> {
        self.value().map(|_| vec![table::DIRECTORY])
    }

    pub(super) fn value(&self) -> Option<Vec<u8>> {
        let numbers = [self.last_removal.0, self.removal_confirmed_at].map(u64::to_le_bytes);
        let value = [&[self.backfill as u8], numbers.as_flattened()].concat();
        value.iter().any(|it| *it != 0).then_some(value)
    }

    pub(super) fn load(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.backfill = read(&mut value, "backfill")?;
        self.last_removal = read_position(&mut value)?;
        self.removal_confirmed_at = read_u64(&mut value, "index")?;
        finish(&value, "directory of memberships")
    }
}

layout! { enum Backfill as u8 { NotBegun, Sending, Sent, Complete } }
