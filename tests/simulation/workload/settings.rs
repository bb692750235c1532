//! Changes cluster-wide settings, and checks that every node lists and enforces the result.
//!
//! The values are ones under which all other guarantees hold. Each change restarts the push tasks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::api::Request;
use super::slowness::canary::topic;
use crate::machine::Machine;
use crate::story::count;
use crate::world::World;

/// Its value shows which change is in effect.
const MARKER: &str = "cluster.user_delayed_max";
const MARKER_DEFAULT: u64 = 10_000;
const DELAYED: &str = "cluster.delayed";
const INTERVAL: &str = "cluster.push_interval";

/// The numbers of the changes that may be in effect; 0 stands for none.
#[derive(Default)]
pub(crate) struct Configured {
    answered: Cell<u64>,
    /// A request without an answer may commit at any later time.
    unanswered: RefCell<BTreeSet<u64>>,
}

/// Sets the values of this number, or unsets them for 0.
pub(super) async fn change(world: &World, number: u64) {
    let body = match number {
        0 => json!({"unset": [MARKER, DELAYED, INTERVAL]}),
        _ => json!({"set": {
            MARKER: MARKER_DEFAULT + number,
            DELAYED: schedules(world, number),
            INTERVAL: format!("{}ms", 1000 + number),
        }}),
    };
    let failed = || {
        world.configured.unanswered.borrow_mut().insert(number);
    };
    let request = Request::new("POST", "settings").with(body);
    let answer = request.insist_noting(world, failed).await;
    world.configured.answered.set(number);
    let warnings = answer["warnings"].to_string();
    check(world, |it| {
        !warnings.contains(&format!("{} will follow", it.name))
    })
    .await;
}

/// Checks the nodes that are ready and `is_due`.
pub(crate) async fn check(world: &World, is_due: impl Fn(&Machine) -> bool) {
    let mut possible = world.configured.unanswered.borrow().clone();
    possible.insert(world.configured.answered.get());
    for machine in world.nodes().filter(|it| it.is_ready() && is_due(it)) {
        let Some((marker, is_on)) = observe(machine.index).await else {
            continue;
        };
        count("settings: a node is checked");
        if !possible.iter().any(|it| marker == MARKER_DEFAULT + it)
            || !possible.iter().any(|it| schedules(world, *it) == is_on)
        {
            let name = &machine.name;
            let detail = format!("{name} has {marker} and {is_on} after one of {possible:?}");
            world
                .record
                .borrow_mut()
                .violate("a setting has one value", detail);
        }
    }
}

/// The marker that a node lists, and whether it schedules messages.
async fn observe(node: usize) -> Option<(Value, bool)> {
    // The delay is too long, so only the reason of the refusal differs.
    let message =
        json!({"topic": topic("settings"), "payload": "x", "qos": 1, "delay_s": u32::MAX});
    let refusal = Request::new("POST", "publish")
        .with(message)
        .text(node)
        .await;
    let is_on = refusal.contains("delay_max");
    if !is_on && !refusal.contains("not enabled") {
        return None;
    }
    let list = Request::new("GET", "settings").ask(node).await?;
    let marker = list["settings"]
        .as_array()?
        .iter()
        .find(|it| it["name"] == MARKER)?;
    Some((marker["value"].clone(), is_on))
}

fn schedules(world: &World, number: u64) -> bool {
    number % 2 == 1 || world.plan.settings.contains_key(DELAYED)
}
