//! Gives some plans a standby at another site, and ends them with the loss of all other nodes.

use super::Generator;
use super::shape::needs_no_spare_replica;
use crate::plan::{Fault, Slowness, Sources, Step};

/// Half of the round trip to the standby.
const DISTANCE_MS: u64 = 50;

impl Generator {
    pub(super) fn maybe_add_standby(&mut self) {
        if self.plan.seed % 10 != 6 || self.plan.nodes < 2 {
            return;
        }
        let standby = self.plan.nodes;
        self.plan.has_standby = true;
        self.plan.is_imported = false;
        self.plan.empty_within_s = None;
        self.plan.distances_ms = vec![0; standby];
        self.plan.distances_ms.push(DISTANCE_MS);

        let mut steps = std::mem::take(&mut self.plan.steps);
        steps.retain_mut(|(_, step)| {
            let Step::Fault(fault, _) = step else {
                return true;
            };
            if let Some(node) = victim(fault).filter(|_| self.one_in(3)) {
                *node = standby;
            }
            // The other faults count the nodes, or expect each to serve clients.
            needs_no_spare_replica(fault) || matches!(fault, Fault::Isolate(_) | Fault::Drain(_))
        });
        let restore = Fault::Restore {
            sources: Sources::Standby,
            doubles_partitions: false,
            is_state_only: false,
            factor: None,
        };
        let at = self.rng.usize(steps.len() / 2..=steps.len());
        let at_ms = steps.get(at).map_or(self.at_ms, |it| it.0);
        steps.insert(at, (at_ms, Step::Fault(restore, self.pick(&[0, 0, 3000]))));
        self.plan.steps = steps;
    }
}

/// The node of a fault that may strike a standby as well.
const fn victim(fault: &mut Fault) -> Option<&mut usize> {
    match fault {
        Fault::Stop(node)
        | Fault::Kill(node)
        | Fault::PowerLoss { node, .. }
        | Fault::Freeze(node)
        | Fault::StallDisk(node)
        | Fault::Isolate(node)
        | Fault::Delay(node)
        | Fault::Drain(node)
        | Fault::CrashLoop { node, .. }
        | Fault::Slow(Slowness::Disk(node) | Slowness::Links(node)) => Some(node),
        _ => None,
    }
}
