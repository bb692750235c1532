//! Generates the plans in which replicas move: clusters of up to nine nodes, with zones and a
//! short `cluster.rebuild_after`. Their cost grows with the nodes, so they have few steps.

use super::Generator;
use crate::hooks::MOVE_POINTS;
use crate::plan::{Event, FACTOR, Fault, Mishap, Plan, REBUILD_AFTER, Stage, Step, Victims};

/// The time that a stage with deaths takes at least, and that of any other.
const DEATHS_MS: u64 = 18_000;
const STAGE_MS: u64 = 4000;

impl Generator {
    pub(super) fn healing_plan(mut self, sizes: &[usize]) -> Plan {
        self.choose_cluster(sizes);
        if self.plan.nodes >= 5 && self.one_in(12) {
            return self.flooded_outage();
        }
        self.begin();
        if self.one_in(3) {
            self.add_faults_during_moves();
        } else {
            self.add_stages();
        }
        self.maybe_change_settings();
        self.maybe_add_sensors();
        self.draw_switches();
        let mut steps = self.plan.steps.iter();
        let restores = steps.any(|it| matches!(it.1, Step::Fault(Fault::Restore { .. }, _)));
        self.plan.empty_within_s = (!restores && self.one_in(6)).then_some(120);
        self.plan
    }

    fn choose_cluster(&mut self, sizes: &[usize]) {
        let nodes = self.pick(sizes);
        let settings = [
            ("partitions", self.pick(&["2", "3", "3", "4", "5"])),
            (FACTOR, self.pick(&["3", "3", "5"])),
            (
                REBUILD_AFTER,
                self.pick(&["1s", "1s", "1s", "2s", "6s", "0s"]),
            ),
        ];
        let settings = settings.map(|(key, value)| (key.into(), value.into()));
        self.plan.settings.extend(settings);
        self.plan.nodes = nodes;
        self.plan.zones = match self.rng.u8(..8) {
            0..3 => Vec::new(),
            3..6 => (0..=nodes).map(|it| it % 3).collect(),
            _ => {
                let zones = self.rng.usize(2..=5);
                (0..=nodes).map(|_| self.rng.usize(..zones)).collect()
            }
        };
        self.plan.tiny.push("log segment".into());
        self.clock_node = self.rng.usize(..nodes);
    }

    /// A flood would cost the devices of a lost partition their messages, so a stored plan runs
    /// without them.
    fn flooded_outage(self) -> Plan {
        let stored = include_str!("../../regressions/outage-drops-needed-messages.json");
        Plan {
            reaches: Default::default(),
            seed: self.plan.seed,
            nodes: self.plan.nodes,
            zones: self.plan.zones,
            ..serde_json::from_str(stored).expect("a plan")
        }
    }

    /// The usual faults, among absences that outlast `cluster.rebuild_after` and changes of the factor.
    fn add_faults_during_moves(&mut self) {
        let kinds = self.choose_faults();
        let mut factor = self.plan.factor();
        for _ in 0..self.rng.u8(2..=4) {
            self.add_uses_for(3000);
            let node = self.rng.usize(..self.plan.nodes);
            if self.one_in(2) {
                factor = other_factor(factor);
                self.push_step(Fault::SetFactor(factor), 0);
                let point = self.pick(&MOVE_POINTS);
                let ms = self.pick(&[100, 3000, 14_000]);
                self.push_step(Fault::KillAt(point.into()), ms);
            } else {
                let absence =
                    self.pick(&[Fault::Kill as fn(_) -> _, Fault::Freeze, Fault::Isolate]);
                let ms = self.rng.u64(11_000..17_000);
                self.push_step(absence(node), ms);
            }
            for _ in 0..self.rng.usize(..=kinds.len().min(2)) {
                self.at_ms += self.rng.u64(..1500);
                let kind = self.pick(&kinds);
                self.add_fault(kind);
            }
        }
        self.add_uses_for(12_000);
        if self.one_in(2) {
            self.maybe_add_outcasts();
        }
    }

    fn add_stages(&mut self) {
        self.add_uses_for(3000);
        let stages = self.stages();
        let time_ms = stages.iter().map(|it| match it.event {
            Event::Kill(_) | Event::Unplug(_) => DEATHS_MS,
            _ => STAGE_MS,
        });
        let time_ms = time_ms.sum::<u64>() + 2 * STAGE_MS;
        self.push_step(Fault::Healing(stages), 0);
        self.add_uses_for(time_ms);
    }

    fn stages(&mut self) -> Vec<Stage> {
        let partitions = self.plan.settings["partitions"]
            .parse::<usize>()
            .expect("a number");
        let partition = self.rng.usize(..partitions);
        let factor = self.plan.factor();
        let die = self.pick(&[Event::Kill as fn(_) -> _, Event::Unplug]);
        let one = die(Victims::Replica(partition));
        let end = self.pick(&[Event::Return, Event::Return, Event::Remove]);
        let events = match self.rng.u8(..14) {
            0..3 if self.plan.nodes >= 5 => return vec![die(Victims::Majority(partition)).into()],
            3 if !self.plan.zones.is_empty() => vec![die(Victims::Zone(self.plan.zones[0])), end],
            3 | 4 => vec![die(Victims::OverAThird)],
            5 => vec![Event::Cramp, one],
            6 => vec![one, one, end],
            7 => vec![one, Event::SetFactor(other_factor(factor)), end],
            8 | 9 => vec![
                Event::SetFactor(other_factor(factor)),
                die(Victims::Tolerated(partition)),
                Event::SetFactor(factor),
            ],
            12 | 13 => vec![one, Event::Join, end],
            _ => vec![one, end],
        };
        let mut stages = Vec::from_iter(events.into_iter().map(Stage::from));
        // A second death takes as long as a stage, so most plans have only one mishap.
        for _ in 0..self.pick(&[0, 1, 1, 1, 2]) {
            let index = self.rng.usize(..stages.len());
            let mishap = self.pick(&[Mishap::Crash, Mishap::Death, Mishap::Return]);
            stages[index].mishap = Some((self.rng.u32(1..=9), mishap));
        }
        stages
    }

    fn push_step(&mut self, fault: Fault, ms: u64) {
        self.plan.steps.push((self.at_ms, Step::Fault(fault, ms)));
    }

    fn add_uses_for(&mut self, time_ms: u64) {
        let end_ms = self.at_ms + time_ms;
        while self.at_ms < end_ms {
            self.maybe_add_use();
            self.at_ms += self.rng.u64(..time_ms / 12);
        }
    }
}

const fn other_factor(factor: usize) -> usize {
    if factor == 3 { 5 } else { 3 }
}
