//! Tracks a session's position in each partition's log: which messages were handed to its connection, and which of those are done.
//!
//! The queue consults the lanes for every QoS 1 or 2 message from a log. Lanes know only positions, not messages, topics or subscriptions.
//!
//! A lane is either **live** and takes messages as the tail offers them, or **behind** and reads them from the log, because the client was offline or
//! its queue was full. The tail offers messages in log order, and a read reports how far it is complete. So one number decides the switch: `missed`,
//! the highest position that was offered and not taken. A lane is live again once it has read up to there, without loss, duplicates or reordering.
//!
//! ```text
//! restore ──► Resuming ──activate──► Behind ──read up to what was missed──► Live
//!                                      ▲                                     │
//!                                      └── the queue is full, or the tail ───┘
//!                                          has a gap
//! ```
//!
//! A restored lane cannot be live immediately. The tails learn of its subscriptions one at a time, so they briefly offer the messages of one
//! subscription and skip those of another. Taking such an offer would move `handed` past a message that the client never received.
//!
//! A non-persistent session has no lanes until its queue first fills up. Its progress is never stored, so its lanes do not track what is done.

use std::collections::VecDeque;
use std::ops::Range;

use magpie_state::{Cursor, PartitionId, Position};

use crate::origin::{Positions, position_in};

/// The lanes of one session: one for each partition that its subscriptions can match.
#[derive(Debug)]
pub(crate) struct Lanes {
    /// Sorted by partition.
    lanes: Vec<Lane>,
    /// The index of the lane to try first. Lanes are read round-robin.
    turn: usize,
    /// A lane with this many pending messages takes no more until the first is acknowledged. Messages that are done after an unacknowledged one are
    /// tracked and stored individually, so their number needs a limit.
    ahead_max: usize,
    is_persistent: bool,
}

#[derive(Debug)]
struct Lane {
    partition: PartitionId,
    /// Every message up to here was handed to the connection, or does not match the session.
    handed: Position,
    source: Source,
    /// Whether it must not read, because its partition is unavailable.
    is_parked: bool,
    /// The highest message that is done.
    finished: Position,
    /// The handed-over messages above the floor, in ascending order. `true` marks one that is done, but that the floor has not reached yet.
    pending: VecDeque<(Position, bool)>,
}

/// The source of a lane's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The tail.
    Live,
    /// The log. `missed` is the highest position that the tail offered and the lane did not take.
    Behind { missed: Position },
    /// The log, because the tail does not know all subscriptions of the resumed session yet. `missed` is as in `Behind`. `is_read` means that a read
    /// has reached the end of the log; the lane reads again when the tail offers a later message, or when all subscriptions are known.
    Resuming { missed: Position, is_read: bool },
}

/// A lane's decision on a message that the tail offered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The caller must queue the message, which now counts as handed over.
    Taken,
    /// The message was already handed over, or the session has no lane for its partition.
    Known,
    /// The message will be read from the log.
    Deferred,
}

impl Lanes {
    /// Creates the lanes of a persistent session.
    pub(crate) const fn new(ahead_max: usize) -> Self {
        Self {
            lanes: Vec::new(),
            turn: 0,
            ahead_max,
            is_persistent: true,
        }
    }

    /// Creates the lanes of a non-persistent session that has taken every message so far. Each lane starts at the next message that its tail offers.
    pub(crate) const fn non_persistent() -> Self {
        Self {
            lanes: Vec::new(),
            turn: 0,
            ahead_max: usize::MAX,
            is_persistent: false,
        }
    }

    /// Whether the session is persistent, so that the log retains its messages.
    pub(crate) const fn is_persistent(&self) -> bool {
        self.is_persistent
    }

    /// Adds the lanes of a stored session. They read from their floors, and cannot become live before [`activate`](Self::activate). `since` gives the
    /// start of the subscriptions, for partitions without a cursor. `inflight` gives the messages that were sent and not acknowledged.
    pub(crate) fn restore<'a>(
        &mut self,
        cursors: impl Iterator<Item = &'a Cursor> + Clone,
        since: impl IntoIterator<Item = (PartitionId, Position)>,
        mut inflight: Positions,
    ) {
        debug_assert!(self.is_persistent, "only a persistent session is restored");
        for cursor in cursors.clone() {
            let lane = self.lane_or_insert(cursor.partition, || {
                Lane::unread(cursor.partition, cursor.floor)
            });
            lane.pending = cursor.done.iter().map(|done| (*done, true)).collect();
            lane.finished = cursor.done.last().copied().unwrap_or(cursor.floor);
        }
        for (partition, floor) in since {
            self.lane_or_insert(partition, || Lane::unread(partition, floor));
        }
        // In a partition with no subscription left, the lane starts just before the first inflight message.
        inflight.sort_unstable();
        for (partition, position) in inflight {
            let before = Position(position.0.saturating_sub(1));
            let lane = self.lane_or_insert(partition, || Lane::unread(partition, before));
            // A message from before the start of the subscriptions is not done, so only a cursor's floor counts.
            let is_done = |it: &Cursor| it.partition == partition && position <= it.floor;
            if !cursors.clone().any(is_done) {
                magpie_failpoint::case!(
                    "a message in flight precedes its lane",
                    position <= lane.handed
                );
                lane.hold(position);
            }
        }
    }

    /// Adds a live lane for a new subscription, which receives the messages above `after`. An existing lane is unchanged.
    pub(crate) fn insert(&mut self, partition: PartitionId, after: Position) {
        if self.is_persistent {
            self.lane_or_insert(partition, || Lane::live(partition, after));
        }
    }

    /// Ends resuming: the tails know all subscriptions, and offer every message above `after`. Each lane becomes live once it has read up to there. A
    /// lane that no subscription matches receives nothing more. The lanes of the partitions `except` continue to resume.
    pub(crate) fn activate(&mut self, after: &[(PartitionId, Position)], except: &[PartitionId]) {
        for lane in &mut self.lanes {
            if let Source::Resuming { missed, .. } = lane.source
                && !except.contains(&lane.partition)
            {
                // The tail may already have offered messages beyond `after`.
                let missed = missed.max(position_in(after, lane.partition));
                lane.source = Source::Behind { missed };
                lane.settle();
            }
        }
    }

    /// Keeps a lane from reading, and so from delaying the others, until [`unpark`](Self::unpark).
    pub(crate) fn park(&mut self, partition: PartitionId) {
        if let Some(lane) = self.lane_mut(partition) {
            lane.is_parked = true;
        }
    }

    /// Returns whether any lane was parked.
    pub(crate) fn unpark(&mut self) -> bool {
        let parked = self
            .lanes
            .iter_mut()
            .map(|it| std::mem::take(&mut it.is_parked));
        parked.fold(false, |any, it| any | it)
    }

    /// Decides on a QoS 1 or 2 message that the tail offers. `has_space` says whether the queue can take it.
    pub(crate) fn offer(
        &mut self,
        partition: PartitionId,
        position: Position,
        has_space: bool,
    ) -> Verdict {
        let ahead_max = self.ahead_max;
        let is_persistent = self.is_persistent;
        // The tail has already offered every earlier message.
        let before = Position(position.0 - 1);
        if !is_persistent {
            self.lane_or_insert(partition, || Lane::live(partition, before));
        }
        let Some(lane) = self.lane_mut(partition) else {
            // The subscription no longer exists.
            return Verdict::Known;
        };
        if position <= lane.handed {
            return Verdict::Known;
        }
        debug_assert!(
            is_persistent || lane.pending.is_empty(),
            "only a persistent session tracks what is done"
        );
        let is_blocked = lane.is_blocked(ahead_max);
        match &mut lane.source {
            Source::Behind { missed } | Source::Resuming { missed, .. } => {
                *missed = position.max(*missed);
                Verdict::Deferred
            }
            Source::Live if has_space && !is_blocked => {
                lane.handed = position;
                if !is_persistent || lane.hold(position) {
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

    /// Records that the tail, having offered everything up to `after`, skips to `upto`. The lane reads that range from the log.
    pub(crate) fn miss(&mut self, partition: PartitionId, after: Position, upto: Position) {
        debug_assert!(
            self.is_persistent,
            "the log keeps a gap only for a persistent session"
        );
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

    /// Picks the next lane to read, round-robin. The range gives the position after which to read, and the position that the read should reach.
    pub(crate) fn next_to_read(&mut self) -> Option<(PartitionId, Range<Position>)> {
        let turn = self.turn.min(self.lanes.len());
        let mut in_turn = (turn..self.lanes.len()).chain(0..turn);
        let at = in_turn.find(|at| self.lanes[*at].must_read(self.ahead_max))?;
        debug_assert!(
            self.lanes[at].source != Source::Live,
            "a live lane does not read"
        );
        self.turn = at + 1;
        let lane = &self.lanes[at];
        let (Source::Behind { missed } | Source::Resuming { missed, .. }) = lane.source else {
            return None;
        };
        Some((lane.partition, lane.handed..missed))
    }

    /// Raises log indexes to what the lanes have handed over. A read may be ahead of the tail, and the messages it has passed are not taken again,
    /// even for a new subscription.
    pub(crate) fn raise(&self, indexes: &mut [(PartitionId, u64)]) {
        for (partition, index) in indexes {
            let lane = self.lanes.iter().find(|lane| lane.partition == *partition);
            *index = lane.map_or(0, |lane| lane.handed.index()).max(*index);
        }
    }

    /// The lanes that are not live, and the position that each has reached.
    pub(crate) fn behind(&self) -> impl Iterator<Item = (PartitionId, Position)> {
        let lanes = self.lanes.iter();
        lanes
            .filter(|lane| lane.source != Source::Live)
            .map(|lane| (lane.partition, lane.handed))
    }

    /// The positions that a lane still has to read from the log; `None` if it has caught up. The end is unknown while it is resuming.
    pub(crate) fn unread(&self, partition: PartitionId) -> Option<Range<Position>> {
        let lane = self.lanes.iter().find(|lane| lane.partition == partition)?;
        match lane.source {
            Source::Live | Source::Resuming { is_read: true, .. } => None,
            Source::Behind { missed } => Some(lane.handed..missed),
            Source::Resuming { .. } => Some(lane.handed..Position(u64::MAX)),
        }
    }

    /// The position up to which each lane has to hand over messages, to have all that are queued now. Returns `None` while a lane is resuming.
    pub(crate) fn ends(&self) -> Option<Positions> {
        let end_of = |lane: &Lane| match lane.source {
            Source::Live => Some((lane.partition, lane.handed)),
            Source::Behind { missed } => Some((lane.partition, missed)),
            Source::Resuming { .. } => None,
        };
        self.lanes.iter().map(end_of).collect()
    }

    /// Whether any lane needs a read from the log.
    pub(crate) fn must_read(&self) -> bool {
        let mut lanes = self.lanes.iter();
        lanes.any(|lane| lane.must_read(self.ahead_max))
    }

    /// Whether no message up to `positions` will be read any more. `passed` gives the position up to which each tail has offered every message.
    pub(crate) fn are_past(
        &self,
        positions: &[(PartitionId, Position)],
        passed: impl Fn(PartitionId) -> Position,
    ) -> bool {
        positions.iter().all(|(partition, position)| {
            let mut lanes = self.lanes.iter();
            let lane = lanes.find(|lane| lane.partition == *partition);
            lane.is_none_or(|lane| {
                // If a live lane falls behind later, it reads only from the first message that it could not take.
                let is_offered = lane.source == Source::Live && passed(*partition) >= *position;
                is_offered || lane.handed >= *position
            })
        })
    }

    /// Takes a message that a read found. Returns false if it was already handed over or is done, or if the lane has become live.
    pub(crate) fn take_read(&mut self, partition: PartitionId, position: Position) -> bool {
        let is_persistent = self.is_persistent;
        let Some(lane) = self.lane_mut(partition) else {
            return false;
        };
        if position <= lane.handed || lane.source == Source::Live {
            return false;
        }
        lane.handed = position;
        !is_persistent || lane.hold(position)
    }

    /// Records that a read is complete up to `upto`; `is_end` means that it found no messages. The lane becomes live if the tail offered nothing
    /// above `upto`. A lane that became live during the read took none of its messages, and receives them from the tail.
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

    /// Marks a message as done: acknowledged, expired or discarded.
    ///
    /// Returns true if its lane was blocked by `ahead_max` and now needs a read.
    pub(crate) fn finish(&mut self, partition: PartitionId, position: Position) -> bool {
        let ahead_max = self.ahead_max;
        self.lane_mut(partition).is_some_and(|lane| {
            let was_ahead = lane.is_blocked(ahead_max);
            if let Ok(at) = lane.pending.binary_search_by_key(&position, |(it, _)| *it) {
                lane.pending[at].1 = true;
                lane.finished = lane.finished.max(position);
            }
            lane.trim();
            was_ahead && lane.must_read(ahead_max)
        })
    }

    /// Whether all lanes are live and every message up to `passed` is done. `passed` gives a position per partition that the tail has passed.
    pub(crate) fn are_clear_of(&self, passed: impl Fn(PartitionId) -> Position) -> bool {
        self.lanes.iter().all(|lane| {
            let first = lane.pending.front();
            lane.source == Source::Live
                && first.is_none_or(|(first, _)| *first > passed(lane.partition))
        })
    }

    /// The session's progress. `passed` gives the position up to which each tail has offered every message, and must be sampled beforehand.
    ///
    /// `has_lease` is asked last. A node without a lease may have missed a new subscription, and passed over its messages. It delivered only while
    /// it had one, so the floors are then lowered to the last message that is done.
    pub(crate) fn cursors(
        &self,
        passed: impl Fn(PartitionId) -> Position,
        has_lease: impl Fn() -> bool,
    ) -> Vec<Cursor> {
        debug_assert!(self.is_persistent, "other lanes do not track what is done");
        let cursor = |lane: &Lane| {
            let first_open = lane.pending.iter().find(|(_, is_done)| !is_done);
            let floor = match first_open {
                Some((first, _)) => Position(first.0 - 1),
                None if lane.source == Source::Live => lane.handed.max(passed(lane.partition)),
                None => lane.handed,
            };
            // A lane that is behind may have unread messages between `handed` and the pending ones of an earlier connection.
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
        let mut cursors = Vec::from_iter(self.lanes.iter().map(cursor));
        if !has_lease() {
            for (cursor, lane) in cursors.iter_mut().zip(&self.lanes) {
                cursor.floor = cursor.floor.min(lane.finished);
            }
        }
        cursors
    }

    /// Frees unused capacity.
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
            // Most sessions have few lanes, and never get more.
            self.lanes.reserve_exact(1);
            self.lanes.insert(at, new());
            debug_assert!(
                self.lanes.is_sorted_by(|a, b| a.partition < b.partition),
                "the lanes are sorted by partition"
            );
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
            is_parked: false,
            finished: Position::START,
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
            is_parked: false,
            finished: Position::START,
            pending: VecDeque::new(),
        }
    }

    /// Records a message as pending. Returns false if it is already recorded.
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

    /// Whether the lane is blocked: its first pending message was handed over and is unacknowledged, and `ahead_max` are pending. Done entries that a
    /// restored lane has not reached yet must not block it, because only reading removes them.
    fn is_blocked(&self, ahead_max: usize) -> bool {
        let first = self.pending.front();
        let holds_open = first.is_some_and(|(at, is_done)| !is_done && *at <= self.handed);
        holds_open && self.pending.len() >= ahead_max
    }

    fn must_read(&self, ahead_max: usize) -> bool {
        if self.is_parked || self.is_blocked(ahead_max) {
            return false;
        }
        match self.source {
            Source::Live => false,
            Source::Behind { .. } => true,
            // Read without waiting for activation, because another partition may have no leader for a long time.
            Source::Resuming { missed, is_read } => !is_read || self.handed < missed,
        }
    }

    /// Makes the lane live if it has read everything that it missed.
    fn settle(&mut self) {
        if let Source::Behind { missed } = self.source
            && missed <= self.handed
        {
            self.source = Source::Live;
        }
    }

    /// Removes done entries from the front, but not beyond `handed`: a later read must still skip those.
    fn trim(&mut self) {
        while let Some((position, true)) = self.pending.front()
            && *position <= self.handed
        {
            self.pending.pop_front();
        }
    }
}
