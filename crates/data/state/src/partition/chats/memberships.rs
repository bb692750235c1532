//! The topic memberships of the users whose names hash to this partition.
//!
//! A change takes effect here first, and the outbox carries it to the partitions with the user's sessions. The user stays *unconfirmed* until
//! the leader has seen those batches committed and every node has updated its connections. A *revision* is the position of a change.

mod backfill;
mod clearing;
mod closing;
mod directory;
mod erased_chats;
mod markers;
mod member_partitions;
mod page;
mod private;
mod rows;
mod session_partitions;
mod shards;
mod users;

use std::collections::BTreeMap;

use magpie_codec::Text;

pub use self::backfill::BackfillStep;
pub(in crate::partition) use self::backfill::rebuild_directories;
use self::closing::Closing;
pub use self::directory::Backfill;
use self::directory::Directory;
use self::erased_chats::ErasedChats;
use self::page::Terms;
use self::rows::unconfirmed_key;
use self::users::{User, Users};
use crate::partition::command::answer::{self, Outcome};
use crate::partition::limits::memory::{Headroom, Weight};
use crate::partition::limits::weights::Extras;
use crate::partition::restore::split::Children;
use crate::partition::{Changed, Outbox, PartitionLimits, PartitionState, Sessions, table};
use crate::{
    Marker, MembershipChange, MembershipLimits, MembershipOptions, MembershipRequest,
    MembershipStart, MembershipTexts, NodeIncarnation, Position, Record, Row, TextChange,
    TopicMembership, TopicMembershipRecord, Version,
};

/// The most unconfirmed users. Further changes must be retried. All replicas must use the same value.
const UNCONFIRMED_MAX: usize = 8192;

/// A partition's topic memberships, and its part of the directory that locates the others.
#[derive(Debug, Default)]
pub struct TopicMemberships {
    users: Users,
    directory: Directory,
    erased_chats: ErasedChats,
    closing: Closing,
    unconfirmed: BTreeMap<Text, Unconfirmed>,
    /// The revision of the newest change.
    revision: Position,
    /// All changes up to this revision are in effect everywhere.
    confirmed: Position,
}

/// A user whose connections may lack a change.
#[derive(Debug, Clone, Copy)]
struct Unconfirmed {
    /// The revision of the user's newest change.
    revision: Position,
    /// Any change above this revision has only cleared a chat. That overtakes no other request, or
    /// a user could hold off their own removal.
    overtaking: Position,
}

/// Why a change was not applied.
enum Rejection {
    NoMember,
    UserLimit,
    PartitionLimit,
    MemoryFull,
    Retry,
}

/// Changes topic memberships. Its fields are all that these rules may touch.
pub(in crate::partition) struct MembershipHandler<'a> {
    table: &'a mut TopicMemberships,
    sessions: &'a mut Sessions,
    outbox: &'a mut Outbox,
    limits: &'a PartitionLimits,
    version: Version,
    changed: &'a mut Changed,
}

impl PartitionState {
    pub(in crate::partition) const fn membership_handler(&mut self) -> MembershipHandler<'_> {
        MembershipHandler {
            table: &mut self.topic_memberships,
            sessions: &mut self.sessions,
            outbox: &mut self.outbox,
            limits: &self.limits,
            version: self.version,
            changed: &mut self.changed,
        }
    }
}

impl MembershipHandler<'_> {
    pub(in crate::partition) fn apply(
        &mut self,
        position: Position,
        stream: NodeIncarnation,
        record: TopicMembershipRecord,
        headroom: Headroom,
        outcome: &mut Outcome,
    ) {
        let ordinal = position.ordinal();
        match record {
            TopicMembershipRecord::Change {
                change,
                start,
                based_on,
                limits,
                registered,
            } => {
                let indexes = (based_on, registered);
                let limits = (limits, headroom);
                let result =
                    self.change_membership(position, change.into(), start, indexes, limits);
                report(result, ordinal, outcome);
            }
            TopicMembershipRecord::Request {
                request,
                start,
                based_on,
                limits,
                registered,
            } => {
                let indexes = (based_on, registered);
                let limits = (limits, headroom);
                let result = self.change_membership(position, request, start, indexes, limits);
                report(result, ordinal, outcome);
            }
            TopicMembershipRecord::Private { user, chat, text } => {
                let result = self.set_private(position, (&user, chat.as_str()), text, headroom);
                report(result, ordinal, outcome);
            }
            TopicMembershipRecord::Changed {
                change,
                start,
                revision,
            } if stream.is_outbox() => {
                self.sessions
                    .membership_changed(&change, &start.since, revision, self.changed);
            }
            TopicMembershipRecord::Changed { .. } => {}
            TopicMembershipRecord::Directory(record) => {
                self.table.directory.apply(record, self.changed)
            }
            TopicMembershipRecord::Mark {
                user,
                chat,
                read,
                muted_until_ms,
            } => {
                let result = self.mark(position, &user, chat.as_str(), read, muted_until_ms);
                report(result.ok_or(Rejection::NoMember), ordinal, outcome);
            }
            TopicMembershipRecord::Delivered { user, chat, upto } => {
                let result = self.deliver(&user, chat.as_str(), upto);
                report(result.ok_or(Rejection::NoMember), ordinal, outcome);
            }
            TopicMembershipRecord::Clear { user, chat, upto } => {
                self.clear(position, &user, chat.as_str(), upto, outcome);
            }
            TopicMembershipRecord::ErasedChats {
                user,
                chats,
                is_pending,
            } => {
                let erased = &mut self.table.erased_chats;
                erased.change(&user, &chats, is_pending, self.changed);
            }
            TopicMembershipRecord::Close {
                filter,
                upto,
                is_pending,
            } => {
                if !self.table.close(&filter, (upto, is_pending), self.changed) {
                    outcome.conflicting.push(ordinal);
                }
            }
            TopicMembershipRecord::Started {
                client,
                epoch,
                revision,
                subscriptions,
            } => {
                let sessions = &mut *self.sessions;
                let changed = &mut *self.changed;
                let started =
                    sessions.memberships_started(&client, epoch, revision, &subscriptions, changed);
                outcome.refused.extend(started.is_err().then_some(ordinal));
            }
            TopicMembershipRecord::Synchronize {
                client,
                epoch,
                revision,
                memberships,
                covered,
                since,
            } => match self.sessions.synchronizable(&client, epoch, revision) {
                Ok(Some(number)) => {
                    if headroom.admits(self.sessions.membership_growth(number, &memberships)) {
                        self.sessions.synchronize(
                            number,
                            &memberships,
                            &covered,
                            &since,
                            self.changed,
                        );
                    } else {
                        report(Err(Rejection::MemoryFull), ordinal, outcome);
                    }
                }
                Ok(None) => outcome.conflicting.push(ordinal),
                Err(_) => outcome.refused.push(ordinal),
            },
        }
    }

    /// Returns whether the membership changed. A request that changes nothing still goes to the sessions, and is confirmed like any other:
    /// it may be the retry of one that is not confirmed yet.
    fn change_membership(
        &mut self,
        revision: Position,
        request: MembershipRequest,
        start: MembershipStart,
        (based_on, registered): (u64, Option<u64>),
        limits: (MembershipLimits, Headroom),
    ) -> Result<bool, Rejection> {
        let table = &self.table;
        let known = table.users.get(&request.change.user);
        let current = known.and_then(|it| it.get(request.change.filter.as_str()));
        let is_addition = request.change.options.is_some();
        let (change, data) = request.resolve(current.map(|it| it.terms().options));
        // This record may be left from a request that timed out, and must not undo a later change, confirmed or not. If its caller is still
        // waiting, it proposes the change again. The records of one entry come from one node, in order.
        let unconfirmed = table.unconfirmed.get(&change.user).map(|it| it.overtaking);
        let earlier = unconfirmed.filter(|it| it.index() < revision.index());
        let newest = earlier.unwrap_or(table.confirmed);
        let is_overtaken = newest > Position::end_of(based_on);
        // Half of the outbox is reserved for wills and session ends.
        let is_busy = table.unconfirmed.len() >= UNCONFIRMED_MAX
            || self.outbox.bytes_with_open() > self.limits.outbox_bytes_max / 2;
        if is_overtaken || is_busy {
            return Err(Rejection::Retry);
        }
        let user = change.user.as_str();
        let filter = change.filter.as_str();
        let result = match change.options {
            Some(options) => {
                self.set_membership(revision, user, filter, (options, data), &start, limits)
            }
            None => Ok(self.table.users.remove(user, filter, self.changed)),
        };
        let mut needs_confirmation = result.is_ok();
        if self.version >= Version::MEMBERSHIP_DIRECTORY {
            match (change.options, &result) {
                (Some(_), Ok(_)) if registered.is_some_and(|it| self.is_still_registered(it)) => {}
                (Some(_), Ok(_)) => self.send_member(filter),
                (None, Ok(false)) if !is_addition => {}
                // A join that is refused, or whose condition fails, has left its entry too.
                _ => needs_confirmation |= self.send_absence(filter, revision),
            }
        }
        if needs_confirmation {
            let overtaking = revision;
            self.await_confirmation(
                &change.user,
                Unconfirmed {
                    revision,
                    overtaking,
                },
            );
        }
        if result.is_ok() {
            self.send_to_sessions(change, start, revision);
        }
        result
    }

    fn await_confirmation(&mut self, user: &Text, new: Unconfirmed) {
        let table = &mut self.table;
        table.revision = new.revision;
        match table.unconfirmed.get_mut(user.as_str()) {
            // An import has many records of one user in an entry, and no checkpoint comes between them.
            Some(last) if last.revision.index() == new.revision.index() => *last = new,
            _ => {
                table.unconfirmed.insert(user.compact(), new);
                self.changed
                    .extend([unconfirmed_key(user), unconfirmed_key("")]);
            }
        }
    }

    fn set_membership(
        &mut self,
        at: Position,
        user: &str,
        filter: &str,
        (options, data): (MembershipOptions, TextChange),
        start: &MembershipStart,
        (limits, headroom): (MembershipLimits, Headroom),
    ) -> Result<bool, Rejection> {
        let users = &self.table.users;
        let known = users.get(user);
        let count = known.map_or(0, |it| u64::from(it.count));
        let before = known.and_then(|it| it.get(filter)).map(|it| it.terms());
        let mut terms = match before.clone() {
            Some(terms) if terms.options == options => terms,
            Some(mut terms) => {
                if self.version >= Version::PRIVATE_MARKERS {
                    let receipt = terms.marker.read_receipt(terms.options);
                    terms.marker.set_receipt(receipt, options);
                }
                Terms { options, ..terms }
            }
            None if count >= limits.user_max
                || count * start.since.len() as u64 >= MembershipLimits::POSITIONS_MAX =>
            {
                return Err(Rejection::UserLimit);
            }
            None if users.count() as u64 >= limits.partition_max => {
                return Err(Rejection::PartitionLimit);
            }
            None => Terms {
                options,
                start: start.clone(),
                marker: Marker::default(),
                texts: MembershipTexts::default(),
            },
        };
        data.apply_to(&mut terms.texts.data);
        if before.as_ref() == Some(&terms) {
            return Ok(false);
        }
        if !headroom.admits(users.growth(user, filter, &terms)) {
            return Err(Rejection::MemoryFull);
        }
        self.put_membership(at, user, filter, terms);
        Ok(true)
    }

    fn put_membership(&mut self, at: Position, user: &str, filter: &str, mut terms: Terms) {
        let is_paged = self.version >= Version::MEMBERSHIP_PAGES;
        terms.marker.changed_at = if is_paged { at.index() } else { 0 };
        let users = &mut self.table.users;
        users.put(user, filter, &terms, is_paged, Some(self.changed));
    }

    fn send_to_sessions(
        &mut self,
        change: MembershipChange,
        start: MembershipStart,
        revision: Position,
    ) {
        let targets = self.table.session_partitions(&change.user);
        if targets.as_ref().is_some_and(Vec::is_empty) {
            return;
        }
        let record = Record::TopicMembership(Box::new(TopicMembershipRecord::Changed {
            change,
            start,
            revision,
        }));
        match targets {
            Some(targets) => targets
                .into_iter()
                .for_each(|it| self.outbox.put_record(it, &record, self.changed)),
            None => self.outbox.send(&record, self.changed),
        }
    }
}

impl TopicMemberships {
    /// The number of topic memberships.
    pub const fn count(&self) -> usize {
        self.users.count()
    }

    pub(in crate::partition) const fn memory(&self) -> u64 {
        self.users.memory()
    }

    /// An unconfirmed user counts twice, because its entry has a copy of the name.
    pub(in crate::partition) fn extras(&self) -> Extras {
        Extras {
            users: (2 * self.unconfirmed.len() + self.directory.sessions.user_count()) as u64,
            ..Extras::default()
        }
    }

    pub(in crate::partition) fn weight(&self, user: &str) -> Weight {
        self.users.weight(user)
    }

    /// The rows of a user who has these memberships. A restore derives the directory from them.
    pub fn rows_of(user: &str, memberships: Vec<TopicMembership>) -> Vec<Row> {
        User::with(user, memberships).page_rows().collect()
    }

    /// The number of memberships of each user.
    pub(in crate::partition) fn counts(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.users
            .iter()
            .map(|it| (it.name.as_bytes(), it.count.into()))
    }

    /// Lists up to `limit` memberships of a user, ordered by filter, after the filter `after`.
    pub fn of_user(&self, user: &str, after: &str, limit: usize) -> Vec<TopicMembership> {
        let Some(user) = self.users.get(user) else {
            return Vec::new();
        };
        let name = user.text();
        let found = user
            .entries_from(after)
            .filter(|it| it.filter != after.as_bytes());
        found
            .take(limit)
            .map(|it| it.membership(name.clone()))
            .collect()
    }

    /// Lists up to `limit` memberships of exactly this filter, ordered by user, after the user `after`.
    pub fn of_filter(&self, filter: &str, after: &str, limit: usize) -> Vec<TopicMembership> {
        let found = self.users.with_filter(filter, after).take(limit);
        found
            .map(|(user, entry)| entry.membership(user.text()))
            .collect()
    }

    /// Lists up to `limit` of all memberships, after the one of this user and filter, which need
    /// not exist. Empty names begin the list. Its order is the same on all replicas.
    pub fn all_after(&self, user: &str, filter: &str, limit: usize) -> Vec<TopicMembership> {
        let found = self.users.ordered_from(user).flat_map(|it| {
            let after = if *it.name == *user { filter } else { "" };
            self.of_user(&it.name, after, limit)
        });
        found.take(limit).collect()
    }

    /// The revision of the newest change of a topic membership.
    pub const fn revision(&self) -> Position {
        self.revision
    }

    /// The revision up to which all changes are in effect on every session and connection.
    pub const fn confirmed_revision(&self) -> Position {
        self.confirmed
    }

    /// The users with changes above the [confirmed revision](Self::confirmed_revision).
    pub fn unconfirmed_users(&self) -> impl ExactSizeIterator<Item = &Text> {
        self.unconfirmed.keys()
    }

    /// Gives each user's memberships to the user's new partition.
    pub(in crate::partition) fn split(&self, children: &mut Children<'_>) {
        // Every field is named, so that a new one needs a decision.
        let Self {
            users,
            unconfirmed,
            revision,
            confirmed,
            erased_chats,
            closing,
            // It is rebuilt.
            directory: _,
        } = self;
        for user in users.iter() {
            let name = user.text();
            for it in user.entries().map(|it| it.membership(name.clone())) {
                let since = children.split.positions(&it.filter, &it.start.since);
                let terms = Terms {
                    options: it.options,
                    start: MembershipStart { since, ..it.start },
                    marker: it.marker,
                    texts: it.texts,
                };
                let child = &mut children.of(&name).topic_memberships;
                child
                    .users
                    .put(&name, it.filter.as_str(), &terms, true, None);
            }
        }
        erased_chats.split(children);
        closing.split(children);
        for (user, revisions) in unconfirmed {
            let child = &mut children.of(user).topic_memberships;
            child.unconfirmed.insert(user.clone(), *revisions);
        }
        for (_, child) in children.iter_mut() {
            let child = &mut child.topic_memberships;
            (child.revision, child.confirmed) = (*revision, *confirmed);
        }
    }

    /// Removes all memberships of some users, for a restore.
    pub(in crate::partition) fn erase_users(
        &mut self,
        is_erased: impl Fn(&str) -> bool,
        changed: &mut Changed,
    ) {
        self.erased_chats.forget_users(&is_erased, changed);
        let erased = self.users.iter().filter(|it| is_erased(&it.name));
        let erased = erased.flat_map(|user| user.entries().map(|it| it.membership(user.text())));
        for it in Vec::from_iter(erased) {
            self.users.remove(&it.user, it.filter.as_str(), changed);
        }
    }

    pub(in crate::partition) fn confirm(
        &mut self,
        upto: Position,
        index: u64,
        changed: &mut Changed,
    ) {
        let before = self.confirmed;
        self.confirmed = before.max(upto.min(self.revision));
        changed.insert(unconfirmed_key(""));
        if self.directory.confirm(before, self.confirmed, index) {
            changed.insert(vec![table::DIRECTORY]);
        }
        self.unconfirmed
            .retain(|user, Unconfirmed { revision, .. }| {
                if *revision <= upto {
                    changed.insert(unconfirmed_key(user));
                }
                *revision > upto
            });
    }
}

/// Lists a record in the outcome, unless it has changed a membership.
fn report(result: Result<bool, Rejection>, ordinal: u32, outcome: &mut Outcome) {
    let memory_full = (ordinal, answer::Rejection::MemoryFull);
    match result {
        Ok(true) => {}
        Ok(false) => outcome.duplicates.push(ordinal),
        Err(Rejection::NoMember | Rejection::UserLimit) => outcome.refused.push(ordinal),
        Err(Rejection::PartitionLimit) => outcome.full.push(ordinal),
        Err(Rejection::MemoryFull) => outcome.rejected.push(memory_full),
        Err(Rejection::Retry) => outcome.conflicting.push(ordinal),
    }
}
