//! The simulation's side of `magpie_failpoint`: tiny sizes, counted cases, and deaths at fail points.

use std::sync::Mutex;

use magpie_failpoint::Exempt;
use magpie_failpoint::simulated::{Scale, Simulation};

use crate::os::{lock, meter, threads};
use crate::plan::Plan;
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

/// The generator of costs divides all sizes by this, so that its 3,000 items cross the thresholds
/// that 192,000 would.
const SIZE_DIVISOR: u32 = 64;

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

/// The fail points between the steps of a replica's move.
pub(crate) const MOVE_POINTS: [&str; 6] = [
    "move.placed",
    "move.changing",
    "move.changed",
    "replica.dropped",
    "snapshot.installed",
    "snapshot.sent",
];

pub(crate) static TRAP: Mutex<Option<Trap>> = Mutex::new(None);

/// Waits for a step of a move.
pub(crate) enum Trap {
    /// It springs at the last of so many [`MOVE_POINTS`], and `kills` the node that is there.
    Set { steps: u32, kills: bool },
    /// With that node.
    Sprung(usize),
}

/// Counts a step, and returns whether the node must die.
fn springs_trap(point: &str, node: usize) -> bool {
    let mut trap = lock(&TRAP);
    let Some(Trap::Set { steps, kills }) = &mut *trap else {
        return false;
    };
    if *steps > 1 {
        *steps -= 1;
        return false;
    }
    let kills = *kills;
    *trap = Some(Trap::Sprung(node));
    count(format_args!("healing: a mishap at {point}"));
    kills
}

struct Hooks {
    tiny: Vec<String>,
    /// The scale of all other groups.
    scale: Scale,
}

pub(crate) fn install(plan: &Plan) {
    let scale = match plan.growth {
        Some(_) => Scale::DividedBy(SIZE_DIVISOR),
        None => Scale::Normal,
    };
    let tiny = plan.tiny.clone();
    magpie_failpoint::simulated::install(Box::leak(Box::new(Hooks { tiny, scale })));
}

impl Simulation for Hooks {
    fn scale(&self, group: &str) -> Scale {
        assert!(
            SIZES.contains(&group) || group == MEMORY_BUDGET,
            "add {group:?} to `SIZES`"
        );
        if self.tiny.iter().any(|it| it == group) {
            Scale::Tiny
        } else {
            self.scale
        }
    }

    fn count_case(&self, name: &str) {
        count(format_args!("case: {name}"));
    }

    fn exempt(&self, from: Option<Exempt>) -> Option<Exempt> {
        meter::exempt(from)
    }

    fn reach(&self, point: &str) {
        let is_armed = lock(&ARMED).take_if(|it| it == point).is_some();
        let Some(node) = threads::process().map(|it| it.machine) else {
            return;
        };
        if is_armed || (MOVE_POINTS.contains(&point) && springs_trap(point, node)) {
            count(format_args!("death at {point}"));
            threads::die();
        }
    }
}
