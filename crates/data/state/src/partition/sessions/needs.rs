//! Finds the messages of a partition that the sessions here still need. It changes no state.
//!
//! The needs of a filter's subscribers do not depend on the topic, so [`NeedsByFilter`] visits them
//! once for all topics. Every search proceeds in steps, and commands may be applied between two
//! steps. A search then sees each subscription that exists throughout, and may miss the others.

use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasher as _;
use std::sync::Arc;

use magpie_codec::TopicName;
use magpie_failpoint::Size;

use super::cohorts::Cohorts;
use super::recipients::{is_unreported, replay_of};
use super::session::Session;
use super::{Sessions, cursors};
use crate::{PartitionId, Position, Stage};

/// The subscribers of a filter that has no more than this are visited again for each topic.
const FEW_SESSIONS: Size<usize> = Size::new(16, "trim", 1);
/// The memory of a remembered filter, besides its text.
const TALLY_BYTES: usize = 128;

/// The result of a search, which is put together from those of single filters. Counting a
/// subscription twice must not change it.
pub trait Tally: Default {
    /// Adds the subscriptions of `other`.
    fn merge(&mut self, other: &Self);
}

/// One subscription that queues messages, as it concerns one partition.
#[derive(Debug)]
pub struct Need<'a> {
    cohorts: &'a Cohorts,
    session: &'a Session,
    filter: &'a str,
    partition: PartitionId,
}

/// The lowest positions that some subscriptions need.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LowestNeed {
    /// The messages above this position are queued; `None` without a subscription.
    pub above: Option<Position>,
    /// A replay may have yet to bring the messages above this position. Such a message can have
    /// [recipients](super::Recipients::list) although it is not queued.
    pub replayed_above: Option<Position>,
}

/// Tallies the needs for the topics of one partition, and remembers those of popular filters.
#[derive(Debug)]
pub struct NeedsByFilter<T> {
    partition: PartitionId,
    /// No tally is older than this.
    revision: NeedsRevision,
    tallies: HashMap<Box<str>, PartialTally<T>>,
    memory: usize,
}

#[derive(Debug)]
struct PartialTally<T> {
    tally: T,
    /// The number of subscribers at the start of the filter's list that are still to be visited.
    /// The list is read from its end, because a removal moves the last one to an earlier place.
    unvisited: usize,
}

/// Tells whether the needs for one partition's messages may have changed on this replica.
#[derive(Debug, Default)]
pub struct NeedsRevision {
    origin: Origin,
    changes: u64,
    /// The floors of the cohorts. They rise in an idle cluster too, as each report extends a log.
    floors: Vec<Position>,
}

/// Identifies one copy of the state. A snapshot replaces that, and renumbers the sessions.
#[derive(Debug, Clone, Default)]
pub(super) struct Origin(Arc<()>);

/// Lists the messages of one partition that sessions have in flight. They are needed even if their
/// subscription has ended.
#[derive(Debug, Default)]
pub struct InflightSearch {
    origin: Origin,
    /// The number of the next session.
    next: u32,
    found: BTreeSet<Position>,
}

impl<T: Tally> NeedsByFilter<T> {
    /// Begins without any tally.
    pub fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            revision: NeedsRevision::default(),
            tallies: HashMap::new(),
            memory: 0,
        }
    }

    /// Makes one step towards the tally of all subscriptions that match `topic`, and subtracts its
    /// work from `budget`. Returns `None` if the budget has run out; call it again with a new one.
    pub fn step(
        &mut self,
        sessions: &Sessions,
        topic: &TopicName,
        budget: &mut usize,
        add: impl Fn(&mut T, Need<'_>),
    ) -> Option<T> {
        if self.revision.origin != sessions.origin {
            self.reset(NeedsRevision::of(sessions, self.partition));
        }
        let partition = self.partition;
        let mut total = T::default();
        let mut is_complete = true;
        // This work is subtracted last, so that each step gets further with the popular filters.
        let mut repeated_work = 1;
        sessions.interest.for_each_filter(topic, |filter, numbers| {
            let need = |(number, ()): &(u32, ())| Need {
                cohorts: &sessions.cohorts,
                session: sessions.table.at(*number),
                filter,
                partition,
            };
            if numbers.len() <= FEW_SESSIONS.get() {
                repeated_work += numbers.len();
                return numbers.iter().for_each(|it| add(&mut total, need(it)));
            }
            repeated_work += 1;
            let partial = self.tally_of(filter);
            let end = partial.unvisited.min(numbers.len());
            partial.unvisited = end.saturating_sub(*budget);
            for number in &numbers[partial.unvisited..end] {
                add(&mut partial.tally, need(number));
                *budget -= 1;
            }
            is_complete &= partial.unvisited == 0;
            total.merge(&partial.tally);
        });
        *budget = budget.saturating_sub(repeated_work);
        is_complete.then_some(total)
    }

    /// Forgets the tallies, unless they still hold for the messages up to `upto`. A search that
    /// reuses those of an earlier one begins with this.
    pub fn refresh(&mut self, sessions: &Sessions, upto: Position) {
        let then = &self.revision;
        let now = NeedsRevision::of(sessions, self.partition);
        let is_unchanged = then.origin == now.origin
            && then.changes == now.changes
            && then.floors_upto(upto).eq(now.floors_upto(upto));
        if !is_unchanged {
            self.reset(now);
        }
    }

    /// The approximate bytes of the tallies.
    pub const fn memory(&self) -> usize {
        self.memory
    }

    fn reset(&mut self, revision: NeedsRevision) {
        *self = Self {
            revision,
            ..Self::new(self.partition)
        };
    }

    fn tally_of(&mut self, filter: &str) -> &mut PartialTally<T> {
        if !self.tallies.contains_key(filter) {
            let new = PartialTally {
                tally: T::default(),
                unvisited: usize::MAX,
            };
            self.tallies.insert(filter.into(), new);
            self.memory += TALLY_BYTES + filter.len();
        }
        self.tallies.get_mut(filter).expect("it was just added")
    }
}

impl Need<'_> {
    /// The user who owns the session.
    pub fn user(&self) -> Option<&str> {
        self.session.owner.as_deref()
    }

    /// The position above which the subscription needs the messages.
    pub fn above(&self) -> Position {
        let subscription = self.session.subscription(self.filter);
        let since = subscription.and_then(|it| it.since(self.partition));
        since.unwrap_or_default().max(self.floor())
    }

    /// See [`Recipients::awaits_progress`](super::Recipients::awaits_progress).
    pub fn awaits_progress(&self, position: Position) -> bool {
        let place = (self.partition, position);
        is_unreported(self.cohorts, self.session, self.filter, place)
    }

    fn floor(&self) -> Position {
        self.cohorts.floor_of(self.session, self.partition)
    }
}

impl LowestNeed {
    /// Adds one subscription.
    pub fn add(&mut self, need: Need<'_>) {
        // Most subscribers of a popular topic share their cohort's floor, and finding a
        // subscription takes several cache misses.
        let may_be_lower = self.above.is_none_or(|lowest| need.floor() < lowest);
        let replay = replay_of(need.session, need.filter, need.partition);
        self.merge(&Self {
            above: may_be_lower.then(|| need.above()),
            replayed_above: replay.map(|(_, cursor)| cursor.above),
        });
    }
}

impl Tally for LowestNeed {
    fn merge(&mut self, other: &Self) {
        let lower = |a: Option<Position>, b: Option<Position>| a.into_iter().chain(b).min();
        self.above = lower(self.above, other.above);
        self.replayed_above = lower(self.replayed_above, other.replayed_above);
    }
}

/// Whether something holds for any subscription.
impl Tally for bool {
    fn merge(&mut self, other: &Self) {
        *self |= other;
    }
}

impl NeedsRevision {
    /// The current revision of the needs for the messages of `partition`.
    pub fn of(sessions: &Sessions, partition: PartitionId) -> Self {
        let floor = |stream| sessions.cohorts.floor(stream, partition);
        Self {
            origin: sessions.origin.clone(),
            changes: sessions.changes(),
            floors: sessions.cohorts.streams().map(floor).collect(),
        }
    }

    /// A hash that changes when the needs for the messages up to `upto` may have changed. Hashes of
    /// different replicas are not comparable, so the `term` of the replica's leadership is included.
    pub fn digest(&self, term: u64, upto: Position) -> u64 {
        let floors = Vec::from_iter(self.floors_upto(upto));
        foldhash::quality::FixedState::default().hash_one((term, self.changes, floors))
    }

    fn floors_upto(&self, upto: Position) -> impl Iterator<Item = Position> {
        self.floors.iter().map(move |floor| upto.min(*floor))
    }
}

impl PartialEq for Origin {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl InflightSearch {
    /// Makes one step, and subtracts its work from `budget`. Returns the positions in ascending
    /// order, or `None` if the budget has run out; call it again with a new one.
    pub fn step(
        &mut self,
        sessions: &Sessions,
        partition: PartitionId,
        budget: &mut usize,
    ) -> Option<BTreeSet<Position>> {
        if self.origin != sessions.origin {
            self.origin = sessions.origin.clone();
            self.next = 0;
        }
        for number in sessions.inflight.range(self.next..) {
            if *budget == 0 {
                self.next = *number;
                return None;
            }
            let session = sessions.table.at(*number);
            let floor = sessions.cohorts.floor_of(session, partition);
            let here = session.inflight().iter().filter(|it| {
                it.partition == partition
                    // A share group keeps its assigned messages itself.
                    && it.share.is_none()
                    // After PUBREC the client has the message: only the identifier is needed.
                    && it.stage == Stage::Published
                    && it.position > floor
                    && !cursors::is_done(&session.cursors, partition, it.position)
            });
            self.found.extend(here.map(|it| it.position));
            *budget = budget.saturating_sub(1 + session.inflight().len());
        }
        Some(std::mem::take(&mut self.found))
    }
}
