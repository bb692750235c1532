//! Generates lasting faults of one node, beside which the others must serve.

use super::{Generator, pick};
use crate::plan::{Fault, Slowness, Step};

/// How long the other nodes are watched, after the time that they have to adapt.
const WATCHED_MS: u64 = 4000;

impl Generator {
    /// In half of the plans. A second outcast follows while the cluster is still recovering from the first.
    pub(super) fn maybe_add_outcasts(&mut self) {
        if self.plan.nodes < 3 || self.one_in(2) {
            return;
        }
        let ends = self.plan.steps.iter().map(|(at_ms, step)| match step {
            Step::Fault(_, ms) => at_ms + ms,
            _ => *at_ms,
        });
        self.at_ms = ends.fold(self.at_ms, u64::max);
        let node = self.rng.usize(..self.plan.nodes);
        self.add_outcast(node);
        if self.one_in(3) {
            self.at_ms += self.rng.u64(..5000);
            let other = self.node_other_than(node);
            self.add_outcast(other);
        }
    }

    fn add_outcast(&mut self, node: usize) {
        let faults = (0..self.pick(&[1, 1, 1, 2, 3])).map(|_| self.ailment(node));
        let fault = Fault::Outcast {
            node,
            faults: faults.collect(),
        };
        let ms = fault.harmless_after_ms() + WATCHED_MS + self.plan.observation_ms();
        let end_ms = self.at_ms + ms;
        self.plan.steps.push((self.at_ms, Step::Fault(fault, ms)));
        // Some devices leave before the cluster has noticed the fault, and stay away.
        for device in 0..self.plan.devices.len() {
            self.at_ms += self.rng.u64(..300);
            if self.one_in(2) {
                let topic = pick(&mut self.rng, &self.topics);
                self.last_words(device, topic, ms);
            }
        }
        while self.at_ms < end_ms {
            self.maybe_add_use();
            self.at_ms += self.rng.u64(..2000);
        }
    }

    fn ailment(&mut self, node: usize) -> Fault {
        let other = self.node_other_than(node);
        // On long links, a delay does not stand out.
        let kinds = if self.plan.distances_ms.is_empty() {
            12
        } else {
            9
        };
        match self.rng.u8(..kinds) {
            0..5 => Fault::Filter(self.filter(node, other)),
            5 => self.crash_loop(node),
            6 => self.pick(&[Fault::Kill as fn(_) -> _, Fault::Freeze, Fault::Isolate])(node),
            7 | 8 => Fault::Slow(Slowness::HungDisk(node)),
            9 => Fault::Slow(Slowness::Disk(node)),
            10 => Fault::Slow(Slowness::Links(node)),
            _ => Fault::Slow(Slowness::FlappingLinks(node)),
        }
    }
}
