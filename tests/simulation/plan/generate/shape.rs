//! Draws the cluster's partitions and distances, and keeps the faults that such a cluster promises to survive.

use super::Generator;
use crate::plan::{Fault, PAUSE_MAX, Step};

/// Half of the default `cluster.pause_max`, less the usual latency.
const ROUND_TRIP_MAX_MS: u64 = 240;

impl Generator {
    pub(super) fn choose_shape(&mut self) {
        if self.one_in(10) {
            let partitions = self.pick(&["4", "8", "16"]);
            self.plan
                .settings
                .insert("partitions".into(), partitions.into());
        }
        if self.plan.nodes == 1 || !self.one_in(5) {
            return;
        }
        let round_trip_ms = self.pick(&[60, 60, 140, ROUND_TRIP_MAX_MS, 320]);
        if round_trip_ms > ROUND_TRIP_MAX_MS {
            self.plan
                .settings
                .insert(PAUSE_MAX.0.into(), PAUSE_MAX.1.into());
        }
        // Either one node is far from the others, or all are far apart.
        let far = self.one_in(2).then(|| self.rng.usize(..self.plan.nodes));
        let distance_ms = |machine| match far {
            Some(far) if far == machine => round_trip_ms / 2,
            Some(_) => 0,
            None => round_trip_ms / 4,
        };
        self.plan.distances_ms = (0..=self.plan.nodes).map(distance_ms).collect();
        self.plan.latency_max_ms = self.plan.latency_max_ms.min(5);
    }

    pub(super) fn drop_unsuitable_faults(&mut self) {
        let plan = &mut self.plan;
        let (is_redundant, is_near) = (plan.nodes >= 3, plan.distances_ms.is_empty());
        let has_usual_times = !plan.settings.contains_key(PAUSE_MAX.0);
        plan.steps.retain(|(_, step)| match step {
            Step::Fault(Fault::ObservedSlow(_), _) => is_redundant && is_near,
            Step::Fault(Fault::Outcast { .. }, _) => has_usual_times,
            Step::Fault(fault, _) => is_redundant || needs_no_spare_replica(fault),
            _ => true,
        });
    }

    /// Some steps count the cluster's clients or fill its limits, and would see those of a fleet.
    pub(super) fn maybe_add_sensors(&mut self) {
        let needs_quiet = |(_, step): &(u64, Step)| {
            matches!(
                step,
                Step::Fault(
                    Fault::ConnectionEvents
                        | Fault::Fleet
                        | Fault::Greed
                        | Fault::Hoard
                        | Fault::ObservedRebalance
                        | Fault::ObservedSlow(_),
                    _
                )
            )
        };
        let plan = &mut self.plan;
        plan.has_sensors =
            plan.has_history && plan.seed % 4 == 1 && !plan.steps.iter().any(needs_quiet);
        if plan.has_sensors && plan.seed % 8 == 5 {
            let (name, value) = crate::plan::SMALL_QOS0_BUFFER;
            plan.settings.insert(name.to_owned(), value.to_owned());
        }
    }
}

pub(super) const fn needs_no_spare_replica(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Stop(_)
            | Fault::Kill(_)
            | Fault::KillAt(_)
            | Fault::CrashLoop { .. }
            | Fault::PowerLoss { .. }
            | Fault::Blackout
            | Fault::Freeze(_)
            | Fault::StallDisk(_)
            | Fault::FillDisk { .. }
            | Fault::Filter(_)
            | Fault::Delay(_)
            | Fault::Slow(_)
            | Fault::WrongClock { .. }
            | Fault::WrongClocks(_)
            | Fault::Sleep
            | Fault::LongStop
            | Fault::FailReceiver
    )
}
