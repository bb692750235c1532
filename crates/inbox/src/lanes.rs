//! Where a session is in the log of each partition: what was handed to its connection, and what of that is done.
//!
//! A lane is either **live**, and takes messages from the tail as they come, or it is **read** from the log, because the session was
//! away or its queue was full. The tail offers every message in log order, and a read says how far it is complete, so that one number
//! settles the change from one to the other: the highest position that was offered and not taken. A lane is live again once it was read up
//! to there: nothing is lost, doubled or reordered in between.
//!
//! ```text
//! restore ──► Resuming ──activate──► Behind ──read up to what was missed──► Live
//!                                      ▲                                     │
//!                                      └── the queue is full, or the tail ───┘
//!                                          has a gap
//! ```
//!
//! A restored lane cannot be live at once. The tails learn of its subscriptions one by one, so for a moment they offer the messages of one and
//! pass over those of another. Taking such an offer would move `handed` past a message that the client never got.
//!
//! A session that ends with its connection has no lanes until its queue is full for the first time. Nobody asks them how far it is, so they do not
//! remember what is done.

use std::collections::VecDeque;
use std::ops::Range;

use magpie_state::{Cursor, PartitionId, Position};

use crate::origin::{Positions, position_in};

/// The lanes of one session; one per partition that its subscriptions concern.
#[derive(Debug)]
pub(crate) struct Lanes {
    /// Ascending by partition.
    lanes: Vec<Lane>,
    /// Lanes are read in turn: the one to look at first.
    turn: usize,
    /// A lane with so many pending messages gets no more until the first one is acknowledged. What is done behind an open message is
    /// remembered and stored one by one, so it needs a limit.
    ahead_max: usize,
    /// The session outlives its connection.
    lasts: bool,
}

#[derive(Debug)]
struct Lane {
    partition: PartitionId,
    /// Everything up to here was handed over, or does not concern the session.
    handed: Position,
    source: Source,
    /// What is above the floor and not known to be done for good, ascending; `true` is done, out of order.
    pending: VecDeque<(Position, bool)>,
}

/// Where a lane's messages come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The tail, as it offers them.
    Live,
    /// The log. `missed`: the highest position that the tail offered and that was not taken.
    Behind { missed: Position },
    /// The log, since not every subscription of a session that goes on is known to the tail. `missed`: the same, so far. `is_read`: the log
    /// was read to its end, as it was then; what is behind that is read when the tail offers some of it, or when all subscriptions are known.
    Resuming { missed: Position, is_read: bool },
}

/// What became of a message that the tail offered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// To be queued; it counts as handed over from here on.
    Taken,
    /// It was handed over before, by a read.
    Known,
    /// It will be read from the log.
    Deferred,
}

impl Lanes {
    /// Of a new session.
    pub(crate) const fn new(ahead_max: usize) -> Self {
        Self {
            lanes: Vec::new(),
            turn: 0,
            ahead_max,
            lasts: true,
        }
    }

    /// Of a session that ends with its connection, which has taken everything so far. A lane begins with what the tail offers next.
    pub(crate) const fn of_connection() -> Self {
        Self {
            lanes: Vec::new(),
            turn: 0,
            ahead_max: usize::MAX,
            lasts: false,
        }
    }

    /// Whether the session outlives its connection, so that the log is held for it.
    pub(crate) const fn lasts(&self) -> bool {
        self.lasts
    }

    /// Adds the lanes of a stored session. They are read from their floors on, and not live before [`activate`](Self::activate) told
    /// from where on the tail offers everything. `since`: where the subscriptions begin, for partitions that no cursor tells of.
    /// `inflight` are the positions of what was sent and not acknowledged.
    pub(crate) fn restore<'a>(
        &mut self,
        cursors: impl Iterator<Item = &'a Cursor>,
        since: impl IntoIterator<Item = (PartitionId, Position)>,
        mut inflight: Positions,
    ) {
        for cursor in cursors {
            let lane = self.lane_or_insert(cursor.partition, || {
                Lane::unread(cursor.partition, cursor.floor)
            });
            lane.pending = cursor.done.iter().map(|done| (*done, true)).collect();
        }
        for (partition, floor) in since {
            self.lane_or_insert(partition, || Lane::unread(partition, floor));
        }
        // Where no subscription is left, the lane begins before the first of them.
        inflight.sort_unstable();
        for (partition, position) in inflight {
            let before = Position(position.0.saturating_sub(1));
            let lane = self.lane_or_insert(partition, || Lane::unread(partition, before));
            if position > lane.handed {
                lane.hold(position);
            }
        }
    }

    /// A new subscription that concerns `partition` was inserted, and gets what is above `after`. A lane that is new is live.
    pub(crate) fn insert(&mut self, partition: PartitionId, after: Position) {
        if self.lasts {
            self.lane_or_insert(partition, || Lane::live(partition, after));
        }
    }

    /// All subscriptions of a session that goes on are inserted. The tail offers everything above `after`: the lanes are live once they are
    /// read up to there. A lane that none of the subscriptions concerns gets nothing more.
    pub(crate) fn activate(&mut self, after: &[(PartitionId, Position)]) {
        for lane in &mut self.lanes {
            if let Source::Resuming { missed, .. } = lane.source {
                // The tail may have offered more since the first of them was inserted.
                let missed = missed.max(position_in(after, lane.partition));
                lane.source = Source::Behind { missed };
                lane.settle();
            }
        }
    }

    /// The tail offers a message of QoS 1 or 2. `has_room`: whether the queue can take it.
    pub(crate) fn offer(
        &mut self,
        partition: PartitionId,
        position: Position,
        has_room: bool,
    ) -> Verdict {
        let (ahead_max, lasts) = (self.ahead_max, self.lasts);
        // What comes before it in the log was offered before it.
        let before = Position(position.0 - 1);
        if !lasts {
            self.lane_or_insert(partition, || Lane::live(partition, before));
        }
        let Some(lane) = self.lane_mut(partition) else {
            // The subscription has gone again.
            return Verdict::Known;
        };
        if position <= lane.handed {
            return Verdict::Known;
        }
        let is_barred = lane.is_barred(ahead_max);
        match &mut lane.source {
            Source::Behind { missed } | Source::Resuming { missed, .. } => {
                *missed = position.max(*missed);
                Verdict::Deferred
            }
            Source::Live if has_room && !is_barred => {
                lane.handed = position;
                if !lasts || lane.hold(position) {
                    Verdict::Taken
                } else {
                    Verdict::Known
                }
            }
            Source::Live => {
                lane.handed = before;
                lane.source = Source::Behind { missed: position };
                Verdict::Deferred
            }
        }
    }

    /// The tail cannot offer what is between `after`, up to where it has offered everything, and `upto`: it is read from the log.
    pub(crate) fn miss(&mut self, partition: PartitionId, after: Position, upto: Position) {
        if let Some(lane) = self.lane_mut(partition)
            && lane.handed < upto
        {
            match &mut lane.source {
                Source::Live => {
                    lane.handed = lane.handed.max(after);
                    lane.source = Source::Behind { missed: upto };
                }
                Source::Behind { missed } | Source::Resuming { missed, .. } => {
                    *missed = upto.max(*missed);
                }
            }
        }
    }

    /// A lane that must be read, each in turn, from where, and up to where at least.
    pub(crate) fn next_to_read(&mut self) -> Option<(PartitionId, Range<Position>)> {
        let turn = self.turn.min(self.lanes.len());
        let mut in_turn = (turn..self.lanes.len()).chain(0..turn);
        let at = in_turn.find(|at| self.lanes[*at].must_read(self.ahead_max))?;
        self.turn = at + 1;
        let lane = &self.lanes[at];
        let (Source::Behind { missed } | Source::Resuming { missed, .. }) = lane.source else {
            return None;
        };
        Some((lane.partition, lane.handed..missed))
    }

    /// Raises log indexes to what was handed over: a read may have been ahead of the tail, and what it has passed is not taken again, also not for a
    /// subscription that is new.
    pub(crate) fn raise(&self, indexes: &mut [(PartitionId, u64)]) {
        for (partition, index) in indexes {
            let lane = self.lanes.iter().find(|lane| lane.partition == *partition);
            *index = lane.map_or(0, |lane| lane.handed.index()).max(*index);
        }
    }

    /// The lanes that are read from the log, and how far each is.
    pub(crate) fn behind(&self) -> impl Iterator<Item = (PartitionId, Position)> {
        let lanes = self.lanes.iter();
        lanes
            .filter(|lane| lane.source != Source::Live)
            .map(|lane| (lane.partition, lane.handed))
    }

    /// Whether some lane must be read.
    pub(crate) fn must_read(&self) -> bool {
        let mut lanes = self.lanes.iter();
        lanes.any(|lane| lane.must_read(self.ahead_max))
    }

    /// Whether nothing up to `positions` will be read any more. `passed`: positions up to which the tails have offered everything.
    pub(crate) fn are_past(
        &self,
        positions: &[(PartitionId, Position)],
        passed: impl Fn(PartitionId) -> Position,
    ) -> bool {
        positions.iter().all(|(partition, position)| {
            let mut lanes = self.lanes.iter();
            let lane = lanes.find(|lane| lane.partition == *partition);
            lane.is_none_or(|lane| {
                // One that falls behind is read from the message on that was too many.
                let is_offered = lane.source == Source::Live && passed(*partition) >= *position;
                is_offered || lane.handed >= *position
            })
        })
    }

    /// A read found a message. False if it was handed over before, or is done.
    pub(crate) fn take_read(&mut self, partition: PartitionId, position: Position) -> bool {
        let lasts = self.lasts;
        let Some(lane) = self.lane_mut(partition) else {
            return false;
        };
        if position <= lane.handed || lane.source == Source::Live {
            return false;
        }
        lane.handed = position;
        !lasts || lane.hold(position)
    }

    /// A read is complete up to `upto`: the lane is live, if the tail offered nothing above. `is_end`: it found nothing more. A lane that
    /// became live meanwhile has taken nothing of the read, and gets all of it from the tail.
    pub(crate) fn read_upto(&mut self, partition: PartitionId, upto: Position, is_end: bool) {
        if let Some(lane) = self.lane_mut(partition)
            && lane.source != Source::Live
        {
            lane.handed = lane.handed.max(upto);
            lane.trim();
            if let Source::Resuming { is_read, .. } = &mut lane.source {
                *is_read = is_end;
            }
            lane.settle();
        }
    }

    /// A message is done: acknowledged, expired, or not wanted after all.
    ///
    /// True if its lane was so far ahead of the first open message that it got nothing more, and may be read again.
    pub(crate) fn finish(&mut self, partition: PartitionId, position: Position) -> bool {
        let ahead_max = self.ahead_max;
        self.lane_mut(partition).is_some_and(|lane| {
            let was_ahead = lane.is_barred(ahead_max);
            if let Ok(at) = lane.pending.binary_search_by_key(&position, |(it, _)| *it) {
                lane.pending[at].1 = true;
            }
            lane.trim();
            was_ahead && lane.must_read(ahead_max)
        })
    }

    /// Whether everything up to `passed` (by partition; what all tails have offered) is done, and no lane is being read.
    pub(crate) fn are_clear_of(&self, passed: impl Fn(PartitionId) -> Position) -> bool {
        self.lanes.iter().all(|lane| {
            let first = lane.pending.front();
            lane.source == Source::Live
                && first.is_none_or(|(first, _)| *first > passed(lane.partition))
        })
    }

    /// How far the session is. `passed`: positions up to which the tails have offered everything, taken before.
    pub(crate) fn cursors(&self, passed: impl Fn(PartitionId) -> Position) -> Vec<Cursor> {
        let cursor = |lane: &Lane| {
            let first_open = lane.pending.iter().find(|(_, is_done)| !is_done);
            let floor = match first_open {
                Some((first, _)) => Position(first.0 - 1),
                None if lane.source == Source::Live => lane.handed.max(passed(lane.partition)),
                None => lane.handed,
            };
            // A lane that is being read has done nothing between what was handed over and what is pending from before.
            let floor = match lane.source {
                Source::Live => floor,
                Source::Behind { .. } | Source::Resuming { .. } => floor.min(lane.handed),
            };
            let done = lane
                .pending
                .iter()
                .filter(|(it, is_done)| *is_done && *it > floor);
            Cursor {
                partition: lane.partition,
                floor,
                done: done.map(|(position, _)| *position).collect(),
            }
        };
        self.lanes.iter().map(cursor).collect()
    }

    /// Gives memory back if nothing is pending.
    pub(crate) fn shrink(&mut self) {
        for lane in &mut self.lanes {
            lane.pending.shrink_to(0);
        }
    }

    fn lane_mut(&mut self, partition: PartitionId) -> Option<&mut Lane> {
        let at = self
            .lanes
            .binary_search_by_key(&partition, |lane| lane.partition);
        at.ok().map(|at| &mut self.lanes[at])
    }

    fn lane_or_insert(&mut self, partition: PartitionId, new: impl FnOnce() -> Lane) -> &mut Lane {
        let at = self
            .lanes
            .binary_search_by_key(&partition, |lane| lane.partition);
        let at = at.unwrap_or_else(|at| {
            self.lanes.insert(at, new());
            at
        });
        &mut self.lanes[at]
    }
}

impl Lane {
    const fn live(partition: PartitionId, handed: Position) -> Self {
        Self {
            partition,
            handed,
            source: Source::Live,
            pending: VecDeque::new(),
        }
    }

    fn unread(partition: PartitionId, floor: Position) -> Self {
        Self {
            partition,
            handed: floor,
            source: Source::Resuming {
                missed: Position::START,
                is_read: false,
            },
            pending: VecDeque::new(),
        }
    }

    /// Notes a message as pending; false if it is known.
    fn hold(&mut self, position: Position) -> bool {
        if self.pending.back().is_none_or(|(last, _)| *last < position) {
            self.pending.push_back((position, false));
            return true;
        }
        match self.pending.binary_search_by_key(&position, |(it, _)| *it) {
            Ok(_) => false,
            Err(at) => {
                self.pending.insert(at, (position, false));
                true
            }
        }
    }

    /// Whether so much is held behind a message that the client has and keeps open that it gets no more. What is done and not read again yet,
    /// as after a reconnect, bars nothing: it goes when it is read.
    fn is_barred(&self, ahead_max: usize) -> bool {
        let first = self.pending.front();
        let holds_open = first.is_some_and(|(at, is_done)| !is_done && *at <= self.handed);
        holds_open && self.pending.len() >= ahead_max
    }

    fn must_read(&self, ahead_max: usize) -> bool {
        if self.is_barred(ahead_max) {
            return false;
        }
        match self.source {
            Source::Live => false,
            Source::Behind { .. } => true,
            // It must not wait to be activated: another partition may have no leader for long.
            Source::Resuming { missed, is_read } => !is_read || self.handed < missed,
        }
    }

    /// Live, if everything that was offered has been read.
    fn settle(&mut self) {
        if let Source::Behind { missed } = self.source
            && missed <= self.handed
        {
            self.source = Source::Live;
        }
    }

    /// Forgets what is done at the front, as far as everything before it was handed over.
    fn trim(&mut self) {
        while let Some((position, true)) = self.pending.front()
            && *position <= self.handed
        {
            self.pending.pop_front();
        }
    }
}
