//! Enters the memberships and sessions that are older than the [directory](super::directory).
//!
//! The leader lists them, and proposes a few at a time. A step is idempotent, so the next leader starts over.

use magpie_codec::Text;

use super::directory::{Backfill, Directory, entered_in};
use super::member_partitions::MemberPartitions;
use super::users::User;
use super::{MembershipHandler, TopicMemberships};
use crate::partition::{PartitionState, table};
use crate::{FilterHash, PartitionId};

/// One step of a partition's backfill.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackfillStep {
    /// The stage that the partition has reached with it. The stage never decreases.
    pub stage: Backfill,
    /// Users whose memberships are entered, and whose rows get the current format.
    pub users: Vec<Text>,
    /// Users whose persistent sessions are entered.
    pub owners: Vec<Text>,
}

impl TopicMemberships {
    /// How far this partition's backfill has come.
    pub const fn backfill(&self) -> Backfill {
        self.directory.backfill
    }

    /// Lists the users that the backfill has yet to convert, after looking at about `limit` users and memberships. Also returns the `from` for
    /// the next call; start with 0. The order differs between replicas.
    pub fn unconverted_users(&self, from: u32, limit: usize) -> (Vec<Text>, Option<u32>) {
        let (mut found, mut work) = (Vec::new(), 0);
        for (number, user) in self.users.iter_from(from) {
            if work >= limit {
                return (found, Some(number));
            }
            work += if user.is_paged {
                1
            } else {
                user.count as usize
            };
            found.extend((!user.is_paged).then(|| user.text()));
        }
        (found, None)
    }
}

impl MembershipHandler<'_> {
    pub(in crate::partition) fn apply_backfill(&mut self, index: u64, step: &BackfillStep) {
        let directory = &mut self.table.directory;
        directory.backfill = directory.backfill.max(step.stage);
        self.changed.insert(vec![table::DIRECTORY]);
        for user in &step.users {
            let converted = self.table.users.convert(user, Some(self.changed));
            for filter in Vec::from_iter(converted.into_iter().flat_map(filters).map(str::to_owned))
            {
                self.send_member(&filter);
            }
        }
        for owner in &step.owners {
            self.send_sessions(owner, true, index);
        }
    }
}

/// Converts all users, and derives where each chat has members, for a restore. The states are in the order of their ids. The sessions are left
/// to the backfill, which begins again.
pub(in crate::partition) fn rebuild_directories(states: &mut [PartitionState]) {
    let partitions = u16::try_from(states.len()).expect("at most 1024 partitions");
    let mut entries = vec![Vec::new(); states.len()];
    for (id, state) in (0..).map(PartitionId).zip(&mut *states) {
        let users = &mut state.topic_memberships.users;
        for name in Vec::from_iter(users.iter().filter(|it| !it.is_paged).map(User::text)) {
            users.convert(&name, None);
        }
        for filter in users.iter().flat_map(filters) {
            for target in entered_in(filter, partitions) {
                entries[usize::from(target)].push((FilterHash::of(filter), id));
            }
        }
    }
    for (state, entries) in states.iter_mut().zip(entries) {
        let Directory {
            members,
            sessions,
            backfill,
            ..
        } = &mut state.topic_memberships.directory;
        (*members, *sessions, *backfill) = (
            MemberPartitions::new(entries),
            Default::default(),
            Backfill::NotBegun,
        );
    }
}

fn filters(user: &User) -> impl Iterator<Item = &str> {
    user.entries().map(|it| it.text())
}
