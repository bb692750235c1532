//! The simulation's side of `magpie_failpoint`: tiny sizes, counted cases, and deaths at fail points.

use std::sync::Mutex;

use magpie_failpoint::simulated::Simulation;

use crate::os::{lock, threads};
use crate::story::count;

/// The groups of sizes in the source.
pub(crate) const SIZES: [&str; 14] = [
    "backfill step",
    "cache",
    "history file",
    "history page",
    "log read",
    "log segment",
    "payload file",
    "push step",
    "queue page",
    "replay step",
    "retained page",
    "sink page",
    "suspect message",
    "trim",
];

/// This size is tiny only in the plan of [`Fault::Ceiling`](crate::plan::Fault::Ceiling).
pub(crate) const MEMORY_BUDGET: &str = "memory budget";

/// The fail points of a node.
pub(crate) const POINTS: [&str; 23] = [
    "answer.attached",
    "answer.published",
    "answer.released",
    "answer.stored",
    "attach.committed",
    "deliver",
    "detach",
    "join.answered",
    "leader.taken",
    "log.encoded",
    "log.synced",
    "log.written",
    "payloads.committed",
    "payloads.written",
    "progress.composed",
    "progress.reported",
    "push.composed",
    "read",
    "send",
    "send.publish",
    "snapshot.installed",
    "snapshot.sent",
    "stream.batched",
];

/// The fail point at which the next node dies.
pub(crate) static ARMED: Mutex<Option<String>> = Mutex::new(None);

struct Hooks {
    tiny: Vec<String>,
}

pub(crate) fn install(tiny: Vec<String>) {
    magpie_failpoint::simulated::install(Box::leak(Box::new(Hooks { tiny })));
}

impl Simulation for Hooks {
    fn is_tiny(&self, group: &str) -> bool {
        assert!(
            SIZES.contains(&group) || group == MEMORY_BUDGET,
            "add {group:?} to `SIZES`"
        );
        self.tiny.iter().any(|it| it == group)
    }

    fn count_case(&self, name: &str) {
        count(format_args!("case: {name}"));
    }

    fn reach(&self, point: &str) {
        let is_armed = lock(&ARMED).take_if(|it| it == point).is_some();
        if is_armed && threads::process().is_some() {
            count(format_args!("death at {point}"));
            threads::die();
        }
    }
}
