//! Lowers a node's offer when its measured memory shows that the estimates are too low (ADR 68).
//!
//! The ceiling compares estimates with the budget, so memory that no estimate counts could fill the
//! node. The backstop scales the offer by the ratio between the estimate and the measurement. The
//! usual refusals then begin before the node is full. It reads no clock.

use std::time::Duration;

use tokio::time::Instant;

/// The backstop acts once the lasting memory exceeds this part of the limit.
const ACTS_FROM_PERCENT: u64 = 70;
/// It offers what lets the lasting memory grow to this part.
const TARGET_PERCENT: u64 = 80;
/// From this part on, every measurement may lower the offer.
const URGENT_PERCENT: u64 = 85;
/// The offer changes in steps of the budget divided by this, and is at least one step.
const STEP_DIVISOR: u64 = 64;
/// A higher offer must have been possible for this long, or refusals would come and go.
const RAISE_AFTER: Duration = Duration::from_secs(30);

/// A node's memory at one moment, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    pub(super) limit: u64,
    /// The offer without the backstop.
    pub(super) budget: u64,
    /// The estimate of all replicated state.
    pub(super) estimate: u64,
    /// The measured memory that closing connections would not free.
    pub(super) lasting: u64,
}

/// The bound on a node's offer.
#[derive(Debug, Default)]
pub(super) struct Backstop {
    /// `None` while the whole budget is offered.
    bound: Option<u64>,
    /// The bound falls again only if the lasting memory exceeds this. Deleted data lowers the estimate
    /// at once, while the allocator and the tables keep its memory for reuse.
    lowers_above: u64,
    /// Since when every reading has allowed a higher bound, and the lowest that one has allowed.
    higher: Option<(Instant, u64)>,
}

/// Whether this much lasting memory can lower an offer.
pub(super) const fn is_alarming(lasting: u64, limit: u64) -> bool {
    lasting > limit / 100 * ACTS_FROM_PERCENT
}

impl Backstop {
    /// Continues with the bound that the node had before its restart.
    pub(super) fn resume(bound: Option<u64>) -> Self {
        Self {
            bound,
            ..Self::default()
        }
    }

    /// The part of a budget that the node may offer.
    pub(super) fn clamp(&self, budget: u64) -> u64 {
        self.bound.map_or(budget, |it| it.min(budget))
    }

    pub(super) fn update(&mut self, reading: Reading, now: Instant) {
        let offered = self.clamp(reading.budget);
        let allowed = reading.allowed();
        if allowed > offered {
            let (since, lowest) = self.higher.get_or_insert((now, allowed));
            *lowest = allowed.min(*lowest);
            if now - *since >= RAISE_AFTER {
                let lowest = *lowest;
                self.set(lowest, reading);
            }
        } else if allowed < offered && reading.lasting > self.lowers_above {
            self.set(allowed, reading);
        } else {
            self.higher = None;
        }
    }

    fn set(&mut self, offer: u64, reading: Reading) {
        *self = Self::resume(Some(offer).filter(|it| *it < reading.budget));
        if self.bound.is_some() {
            let grown = reading.lasting + reading.limit / STEP_DIVISOR;
            self.lowers_above = grown.min(reading.limit / 100 * URGENT_PERCENT);
        }
    }
}

impl Reading {
    /// The offer that this reading alone justifies.
    fn allowed(self) -> u64 {
        if !is_alarming(self.lasting, self.limit) {
            return self.budget;
        }
        let target = u128::from(self.limit / 100 * TARGET_PERCENT);
        let scaled = u128::from(self.estimate) * target / u128::from(self.lasting);
        if scaled >= u128::from(self.budget) {
            return self.budget;
        }
        let step = (self.budget / STEP_DIVISOR).max(1);
        (scaled as u64 / step).max(1) * step
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const LIMIT: u64 = 512 * MIB;
    const BUDGET: u64 = 192 * MIB;

    struct Node {
        backstop: Backstop,
        now: Instant,
    }

    impl Node {
        fn new() -> Self {
            Self {
                backstop: Backstop::default(),
                now: Instant::now(),
            }
        }

        /// Returns the offer after a reading that stays for some seconds.
        fn offer_after(&mut self, seconds: u32, estimate: u64, lasting: u64) -> u64 {
            let reading = Reading {
                limit: LIMIT,
                budget: BUDGET,
                estimate,
                lasting,
            };
            for _ in 0..seconds {
                self.now += Duration::from_secs(1);
                self.backstop.update(reading, self.now);
            }
            self.backstop.clamp(BUDGET)
        }
    }

    #[test]
    fn the_offer_falls_at_once_and_rises_after_30_seconds() {
        let mut node = Node::new();
        for (seconds, estimate, lasting, expected) in [
            (1, 30, 350, 192),
            (1, 30, 370, 33),
            // A single high reading restarts the wait.
            (25, 30, 300, 33),
            (1, 30, 370, 33),
            (30, 30, 300, 33),
            (1, 30, 300, 192),
            (1, 30, 400, 30),
            // Data is deleted, and its memory stays with the process until it is used again.
            (99, 5, 402, 30),
            (1, 20, 420, 18),
            (1, 0, 500, 3),
        ] {
            let offer = node.offer_after(seconds, estimate * MIB, lasting * MIB);
            assert_eq!(offer / MIB, expected, "{estimate} and {lasting} MiB");
        }
    }

    /// The data takes `percent` of its estimate, and grows as far as the offer allows.
    fn check_fill(percent: u64, base: u64, per_second: u64) {
        let mut node = Node::new();
        let mut estimate = 0;
        let lasting = |estimate| base + estimate * percent / 100;
        for _ in 0..2000 {
            let offer = node.offer_after(1, estimate, lasting(estimate));
            let wanted = estimate + per_second * 100 / percent;
            estimate = wanted.min(offer).max(estimate);
            assert!(lasting(estimate) <= LIMIT / 100 * 81, "{percent} %, {base}");
        }
        assert!(estimate == BUDGET || is_alarming(lasting(estimate), LIMIT));
    }

    #[test]
    fn a_steady_fill_stops_near_the_target() {
        for percent in [50, 100, 130, 200, 1000, 5000] {
            for base in [20, 100, 200] {
                for per_second in [1, 7, 20] {
                    check_fill(percent, base * MIB, per_second * MIB);
                }
            }
        }
    }
}
