//! The second reading, which follows a jump of the first only after a hold.
//!
//! ```text
//!            the first reading jumps
//!  settled ──────────────────────────► held ──┐ a further jump
//!     ▲                                 │ ▲───┘ restarts the timer
//!     └─────────────────────────────────┘
//!      the jump is corrected, or the keeper ends the hold
//! ```

use super::{JUMP_US, Round};
use crate::Sample;
use crate::clock::micros;

/// The readings of a node that has an agreed time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Time {
    pub(super) first: i64,
    /// Equal to `first` unless there is a hold.
    pub(super) second: i64,
    hold: Option<Hold>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Hold {
    /// The monotonic time of the last jump.
    since_us: i64,
    /// Whether the second reading comes from a file, and so lags by the time that no node ran.
    is_resumed: bool,
    /// Whether this node's system clock has taken part in the jump.
    has_own_jumped: bool,
}

impl Time {
    pub(super) const fn settled(first: i64) -> Self {
        Self {
            first,
            second: first,
            hold: None,
        }
    }

    /// The time of another node, with the rest of its hold.
    pub(super) fn of_peer(first: i64, peer: &Sample) -> Self {
        let Some((second, since_us)) = peer.second.zip(peer.held_since_us) else {
            return Self::settled(first);
        };
        let hold = Some(Hold {
            since_us,
            is_resumed: peer.is_resumed,
            has_own_jumped: false,
        });
        Self {
            first,
            second,
            hold,
        }
    }

    /// The time after a stop of all nodes, from the latest saved reading.
    pub(super) fn resumed(first: i64, (second, was_held): (i64, bool), round: &Round<'_>) -> Self {
        let mut time = Self {
            first: second,
            second,
            hold: Some(Hold {
                since_us: round.now_us,
                // A stop does not explain a jump that has preceded it.
                is_resumed: !was_held,
                has_own_jumped: false,
            }),
        };
        time.follow(first, round);
        // It does explain what remains of that jump after its correction.
        if let Some(hold) = &mut time.hold {
            hold.is_resumed = true;
        }
        time
    }

    /// Sets the first reading, and begins, restarts or ends the hold.
    pub(super) fn follow(&mut self, first: i64, round: &Round<'_>) {
        let has_jumped = (first - self.first).abs() > JUMP_US;
        let mut hold = self.hold.unwrap_or_default();
        let is_further_ahead = self.second < self.first && self.first < first;
        let ahead_max = if has_jumped && hold.is_resumed && !is_further_ahead {
            micros(round.hold).max(JUMP_US)
        } else {
            JUMP_US
        };
        if (-JUMP_US..=ahead_max).contains(&(first - self.second)) {
            *self = Self::settled(first);
            return;
        }
        if has_jumped {
            hold.since_us = round.now_us;
        }
        hold.has_own_jumped |= round.system.distance(first) <= JUMP_US;
        self.first = first;
        self.hold = Some(hold);
    }

    /// Without a majority, ends a hold if the system clock has returned to the second reading. A
    /// first reading outside the certificates' validity would otherwise keep the nodes apart.
    pub(super) fn follow_own_correction(&mut self, system: i64, round: &Round<'_>) {
        let has_own_jumped = self.hold.is_some_and(|it| it.has_own_jumped);
        let has_returned = (system - self.second).abs() <= JUMP_US;
        if has_own_jumped && has_returned && round.system.distance(self.first) > JUMP_US {
            *self = Self::settled(self.second);
        }
    }

    pub(super) fn held_since_us(&self) -> Option<i64> {
        self.hold.map(|it| it.since_us)
    }

    pub(super) fn held_for_us(&self, now_us: i64) -> Option<i64> {
        self.hold.map(|it| now_us - it.since_us)
    }

    pub(super) fn is_resumed(&self) -> bool {
        self.hold.is_some_and(|it| it.is_resumed)
    }

    /// Whether a hold has lasted for its full time.
    pub(super) fn has_waited(&self, round: &Round<'_>) -> bool {
        self.held_for_us(round.now_us) >= Some(micros(round.hold))
    }
}
