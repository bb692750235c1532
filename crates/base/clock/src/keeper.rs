//! Derives a node's two readings from the samples of the other nodes. This module reads no clock.
//!
//! All readings are offsets from the monotonic clock in microseconds, so they stay as they are
//! while nothing is known.

mod hold;

use std::collections::BTreeMap;
use std::time::Duration;

use self::hold::Time;
use crate::clock::micros;
use crate::sample::{from_ms, to_ms};
use crate::{Interval, Readings, Report, Sample};

/// Clocks agree if they differ by at most this. A larger step of the time is a jump.
const JUMP_US: i64 = 5_000_000;
/// A system clock is wrong if it is further from cluster time than this.
const WRONG_MS: u64 = 1000;

/// One node's view of cluster time. Pass it each [sample](Self::learn), and call
/// [`review`](Self::review) after each round of pings.
#[derive(Debug)]
pub struct Keeper {
    this: u64,
    /// The latest sample of each other member.
    samples: BTreeMap<u64, Sample>,
    /// The offset of this node's system clock at the last review.
    system: i64,
    /// The length of a hold at the last review.
    hold_us: i64,
    /// The second reading of the previous incarnation, continued from this start, and whether it was held.
    saved: Option<(i64, bool)>,
    /// `None` until the first agreement.
    time: Option<Time>,
    /// When a majority first showed a time that is not adopted yet.
    pending_since_us: Option<i64>,
}

/// The inputs of a review.
#[derive(Debug, Clone, Copy)]
pub struct Round<'a> {
    /// The monotonic time.
    pub now_us: i64,
    /// The offset of this node's system clock.
    pub system: Interval,
    /// The nodes whose clocks count; empty while they are unknown.
    pub voters: &'a [u64],
    /// Older samples do not count.
    pub sample_age_max: Duration,
    /// How long a starting node that has a majority waits for the other voters.
    pub patience: Duration,
    /// How long the second reading waits before it follows a jump.
    pub hold: Duration,
}

/// The second reading, as it is kept across a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Saved {
    /// In Unix milliseconds.
    pub second_ms: u64,
    /// Whether a jump was held.
    pub is_held: bool,
}

/// The state of a node's time, for operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    /// Whether the node has had an agreed time since its start.
    pub is_agreed: bool,
    /// How far its system clock is ahead of the first reading.
    pub system_ahead_ms: i64,
    /// How far the first reading is ahead of the second; 0 unless a jump is held.
    pub held_jump_ms: i64,
}

impl Standing {
    /// Whether the system clock differs from cluster time by more than a second.
    pub const fn is_clock_wrong(self) -> bool {
        self.system_ahead_ms.unsigned_abs() > WRONG_MS
    }

    /// Whether the second reading has yet to follow a jump.
    pub const fn is_held(self) -> bool {
        self.held_jump_ms != 0
    }
}

impl Keeper {
    /// Begins without an agreed time. `this` is the node's own id among the voters.
    pub fn new(this: u64, saved: Option<Saved>, system: Interval, now_us: i64) -> Self {
        Self {
            this,
            samples: BTreeMap::new(),
            system: system.middle(),
            hold_us: 0,
            saved: saved.map(|it| (from_ms(it.second_ms) - now_us, it.is_held)),
            time: None,
            pending_since_us: None,
        }
    }

    /// Replaces the sample of another node.
    pub fn learn(&mut self, node: u64, sample: Sample) {
        self.samples.insert(node, sample);
    }

    /// Forgets the nodes that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(u64) -> bool) {
        self.samples.retain(|node, _| is_member(*node));
    }

    /// Updates the readings.
    pub fn review(&mut self, round: &Round<'_>) {
        self.system = round.system.middle();
        self.hold_us = micros(round.hold);
        self.time = match self.time {
            None => self.begin(round),
            Some(time) => Some(self.advance(time, round)),
        };
    }

    /// The first agreed time, if there is one now.
    fn begin(&mut self, round: &Round<'_>) -> Option<Time> {
        let majority = self.majority(round, i64::MIN);
        let agreed = self.recent(round).map(|(_, it)| it);
        let agreed = agreed.filter(|it| it.is_agreed && it.first.width() <= JUMP_US);
        // A hold that ends too late does less harm than one that is missed.
        let peer = agreed.min_by_key(|it| (it.held_since_us.is_none(), it.first.width()));
        if let Some(peer) = peer {
            // The system clock is more exact than a sample, unless they contradict each other.
            let of_peer = peer.first.or_middle(self.system);
            let first = majority.map_or(of_peer, |it| self.move_into(it, of_peer));
            let mut time = Time::of_peer(of_peer, peer);
            time.follow(first, round);
            self.pending_since_us = None;
            return Some(time);
        }
        let first = majority?.or_middle(self.system);
        // A voter that has not answered yet may know of a jump, or have a later saved reading.
        let is_heard = |node: &u64| *node == self.this || self.samples.contains_key(node);
        let is_complete = round.voters.iter().all(is_heard);
        let since_us = *self.pending_since_us.get_or_insert(round.now_us);
        if !is_complete && round.now_us - since_us < micros(round.patience) {
            return None;
        }
        self.pending_since_us = None;
        let saved = self.latest_saved();
        Some(saved.map_or_else(
            || Time::settled(first),
            |it| Time::resumed(first, it, round),
        ))
    }

    fn advance(&mut self, mut time: Time, round: &Round<'_>) -> Time {
        let asked_from_us = self.pending_since_us.unwrap_or(i64::MIN);
        let Some(majority) = self.majority(round, asked_from_us) else {
            time.follow_own_correction(self.system, round);
            return time;
        };
        let first = self.move_into(majority, time.first);
        if (first - time.first).abs() > JUMP_US && self.pending_since_us.is_none() {
            // Samples of different ages can show a majority that never existed. Newer ones decide.
            self.pending_since_us = Some(round.now_us);
            return time;
        }
        self.pending_since_us = None;
        time.follow(first, round);
        let has_followed = |(node, sample): &(u64, &Sample)| {
            let is_near = |second: i64| (second - first).abs() <= JUMP_US;
            round.voters.contains(node) && sample.is_agreed && sample.second.is_some_and(is_near)
        };
        let followers = self.recent(round).filter(has_followed).count();
        if time.has_waited(round) || 2 * followers > round.voters.len() {
            time = Time::settled(first);
        }
        time
    }

    /// Moves an estimate only as far as the majority demands. So one clock cannot move it, even by
    /// a step that is small enough to keep that clock in the majority.
    fn move_into(&self, majority: Interval, estimate: i64) -> i64 {
        let nearest = estimate.clamp(majority.low, majority.high);
        // The system clock has no error of a round trip, so it wins within that error.
        let clocks = self.samples.values().map(|it| it.system);
        let errors = clocks
            .filter(|it| majority.contains(*it))
            .map(Interval::width);
        let is_near = errors.max() >= Some((nearest - self.system).abs());
        if nearest != estimate && is_near && majority.distance(self.system) == 0 {
            self.system
        } else {
            nearest
        }
    }

    /// The narrowest interval in which the system clocks of a majority of the voters agree.
    fn majority(&self, round: &Round<'_>, asked_from_us: i64) -> Option<Interval> {
        let others = self.recent(round);
        let others = others.filter(|(_, it)| it.asked_us >= asked_from_us);
        let all = others.map(|(node, it)| (node, it.system));
        let all = all.chain([(self.this, round.system)]);
        let clocks = all.filter_map(|(node, it)| round.voters.contains(&node).then_some(it));
        let narrowest = Interval::narrowest(clocks.collect(), round.voters.len() / 2 + 1);
        narrowest.filter(|it| it.width() <= JUMP_US)
    }

    fn recent(&self, round: &Round<'_>) -> impl Iterator<Item = (u64, &Sample)> {
        let from_us = round.now_us - micros(round.sample_age_max);
        let samples = self.samples.iter().map(|(node, it)| (*node, it));
        samples.filter(move |(_, it)| it.asked_us >= from_us)
    }

    /// The latest saved reading of this node and the others, and whether it was held.
    fn latest_saved(&self) -> Option<(i64, bool)> {
        let of = |it: &Sample| Some((it.second?, it.held_since_us.is_some()));
        let all = || self.samples.values().filter_map(of).chain(self.saved);
        let (latest, _) = all().max()?;
        // Nodes save at different moments, so the latest reading may precede the jump.
        let is_held = all().any(|(second, is_held)| is_held && latest - second <= JUMP_US);
        Some((latest, is_held))
    }

    /// The readings after the last review.
    pub fn readings(&self) -> Readings {
        if let Some(time) = self.time {
            return Readings {
                first: time.first,
                second: time.second,
                is_agreed: true,
                held_since_us: time.held_since_us(),
            };
        }
        // A timestamp that is too early would let its message expire once the time is known.
        let latest_clock = || self.samples.values().map(|it| it.system.low).max();
        let saved = self.latest_saved().map(|(second, _)| second);
        Readings {
            first: saved.map_or(self.system, |it| self.likeliest_clock(it)),
            second: saved.or_else(latest_clock).unwrap_or(self.system),
            is_agreed: false,
            held_since_us: None,
        }
    }

    /// Without a majority, the saved time decides between the system clocks: one that continues it
    /// is the likeliest, and one before it is wrong. Otherwise this node's own clock is as good as any.
    fn likeliest_clock(&self, saved: i64) -> i64 {
        let others = self.samples.values().map(|it| it.system.middle());
        let doubt = |clock: &i64| (clock - saved < -JUMP_US, clock - saved > self.hold_us);
        let all = std::iter::once(self.system).chain(others);
        all.min_by_key(doubt).unwrap_or(self.system)
    }

    /// This node's reply to a ping, given its system clock's offset at the monotonic time `now_us`.
    pub fn report(&self, system: Interval, now_us: i64) -> Report {
        let (second, held_us) = match (self.time, self.saved) {
            (Some(time), _) => (Some(time.second), time.held_for_us(now_us)),
            (None, Some((second, is_held))) => (Some(second), is_held.then_some(0)),
            (None, None) => (None, None),
        };
        let first = self.time.map_or_else(|| system.middle(), |it| it.first);
        Report {
            system_ms: to_ms(now_us + system.middle()),
            first_ms: to_ms(now_us + first),
            second_ms: second.map(|it| to_ms(now_us + it)),
            held: held_us.map(|us| Duration::from_millis(to_ms(us))),
            is_resumed: self.time.is_some_and(|it| it.is_resumed()),
            is_agreed: self.time.is_some(),
        }
    }

    /// The reading to keep for the next start; `None` without an agreed time.
    pub fn to_save(&self, now_us: i64) -> Option<Saved> {
        self.time.map(|time| Saved {
            second_ms: to_ms(now_us + time.second),
            is_held: time.held_for_us(now_us).is_some(),
        })
    }

    /// The state after the last review.
    pub fn standing(&self) -> Standing {
        let time = self
            .time
            .unwrap_or_else(|| Time::settled(self.readings().first));
        Standing {
            is_agreed: self.time.is_some(),
            system_ahead_ms: (self.system - time.first) / 1000,
            held_jump_ms: (time.first - time.second) / 1000,
        }
    }
}

#[cfg(test)]
mod tests;
