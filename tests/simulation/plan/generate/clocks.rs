//! Generates wrong clocks. One wrong clock must have no effect, so it also goes into plans that have no other fault.

use super::Generator;
use super::shape::needs_no_spare_replica;
use crate::plan::{Action, Fault, Step};

impl Generator {
    pub(super) fn maybe_add_wrong_clocks(&mut self) {
        match self.rng.u8(..10) {
            0 if self.plan.nodes >= 3 && !self.restores() => {
                self.plan.wrong_clock = Some((self.clock_node, self.offset_ms()));
            }
            1..4 => {
                for _ in 0..self.rng.u8(1..4) {
                    let (node, ahead_ms) = (self.clock_node, self.offset_ms());
                    self.insert_anywhere(Fault::WrongClock { node, ahead_ms });
                }
            }
            4 | 5 => {
                let ahead_ms = self.offset_ms();
                self.insert_anywhere(Fault::WrongClocks(ahead_ms));
            }
            _ => return,
        }
        self.limit_lifetimes();
        // What was stamped by a clock that was ahead, and not outvoted, may outlive the run.
        let mut steps = self.plan.steps.iter();
        if self.plan.nodes < 3
            || steps.any(|it| matches!(it.1, Step::Fault(Fault::WrongClocks(_), _)))
        {
            self.plan.empty_within_s = None;
        }
    }

    /// Adds a sleep or a long stop. The steps that observe the cluster measure time themselves, so
    /// they must not see either.
    pub(super) fn maybe_let_time_pass(&mut self) {
        let is_suitable = |(_, step): &(u64, Step)| match step {
            Step::Fault(Fault::WrongClock { .. } | Fault::WrongClocks(_), _) => false,
            Step::Fault(fault, _) => needs_no_spare_replica(fault),
            _ => true,
        };
        if self.plan.wrong_clock.is_some() || !self.plan.steps.iter().all(is_suitable) {
            return;
        }
        match self.rng.u8(..3) {
            0 => self.insert_anywhere(Fault::Sleep),
            1 => {
                self.insert_anywhere(Fault::LongStop);
                self.limit_lifetimes();
                self.plan.empty_within_s = None;
            }
            _ => {}
        }
    }

    /// A clock can harm only a message with a lifetime.
    fn limit_lifetimes(&mut self) {
        for (_, step) in &mut self.plan.steps {
            if let Step::Device(_, Action::Publish { expiry_s, .. }) = step {
                expiry_s.get_or_insert(900);
            }
        }
    }

    /// A restored cluster begins with one node, whose clock is a majority.
    fn restores(&self) -> bool {
        let mut steps = self.plan.steps.iter();
        steps.any(|it| matches!(it.1, Step::Fault(Fault::Restore { .. }, _)))
    }

    /// From a few milliseconds to eight years. Two in three exceed most lifetimes and delays.
    fn offset_ms(&mut self) -> i64 {
        let exponent = self.rng.u8(4..64);
        let magnitude = 1 << exponent.min(26 + exponent % 12);
        self.rng.i64(magnitude..2 * magnitude) * self.pick(&[1, 1, -1])
    }

    fn insert_anywhere(&mut self, fault: Fault) {
        let index = self.rng.usize(..self.plan.steps.len());
        let step = Step::Fault(fault, self.pick(&[100, 5000, 5000, 13_000]));
        self.plan
            .steps
            .insert(index, (self.plan.steps[index].0, step));
    }
}
