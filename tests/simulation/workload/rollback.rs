//! An operator restores a snapshot of one node's volume, which was taken while the node ran.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use super::api::Request;
use super::{backend, operator};
use crate::machine::Machine;
use crate::plan::{Call, OPEN_CHATS, Sources};
use crate::record::{Span, Violation};
use crate::story::{count, counts, tell};
use crate::world::{CLIENTS, World};

/// The time in which all replicas learn of a commit, and store that.
const COMMIT_SPREADS_WITHIN: Duration = Duration::from_secs(2);
/// Longer than `cluster.down_after`.
const DECLARED_DOWN_WITHIN: Duration = Duration::from_secs(15);

/// While the other nodes run, the node catches up by itself, and is not synced before.
pub(super) async fn of_minority(
    world: &Rc<World>,
    node: usize,
    time: Duration,
) -> Result<(), Violation> {
    let machine = &world.machines[node];
    if !machine.is_in_use.get() {
        return Ok(());
    }
    operator::await_redundancy(world).await;
    let reported = reports();
    let Some(lost) = roll_back(world, machine, time).await else {
        return Ok(());
    };
    while Request::new("GET", "/syncedz").ask(node).await.is_none() {
        sleep(Duration::from_millis(50)).await;
    }
    for (group, index) in applied(node).await {
        if lost.iter().any(|it| it.0 == group && it.1 > index) {
            let detail = format_args!("{} is at {index} in group {group}", machine.name);
            return Err(Violation::new("a synced node has what it had lost", detail));
        }
    }
    operator::await_redundancy(world).await;
    world.rollbacks.update(|it| it + reports() - reported);
    Ok(())
}

/// The node forms a majority with one that was down. The third returns and must stop, and the
/// documented restore must lose nothing. No client reaches the majority, whose writes it gives up.
pub(super) async fn of_majority(
    world: &Rc<World>,
    node: usize,
    restarts: bool,
    time: Duration,
) -> Result<(), Violation> {
    let nodes = Vec::from_iter(world.nodes());
    if nodes.len() != 3 {
        return Ok(());
    }
    let [rolled_back, absent, intact] = [0, 1, 2].map(|it| nodes[(node + it) % 3]);
    operator::await_redundancy(world).await;
    let reported = reports();
    absent.kill();
    absent.held_down.update(|it| it + 1);
    let lost = roll_back(world, rolled_back, time).await;
    absent.held_down.update(|it| it - 1);
    if lost.is_none() {
        return Ok(());
    }
    let majority = [rolled_back, absent];
    nodes
        .iter()
        .for_each(|it| world.links.cut(&it.name, CLIENTS));
    majority
        .iter()
        .for_each(|it| world.links.cut(&it.name, &intact.name));
    intact.held_down.update(|it| it + 1);
    if restarts {
        intact.kill();
    }
    world
        .until("the majority goes on", || {
            majority.iter().all(|it| it.is_ready())
        })
        .await?;
    sleep(if restarts { time } else { DECLARED_DOWN_WITHIN }).await;
    intact.fenced_starts.set(Some(0));
    intact.held_down.update(|it| it - 1);
    majority
        .iter()
        .for_each(|it| world.links.heal(&it.name, &intact.name));
    world
        .until("the intact node stops for good", || {
            intact.fenced_starts.get() > Some(1)
        })
        .await?;
    count("rollback: the intact node stops");
    for machine in nodes {
        machine.kill();
        world.links.heal(&machine.name, CLIENTS);
    }
    intact.fenced_starts.set(None);
    world.rollbacks.update(|it| it + reports() - reported);
    operator::restore(
        world,
        Sources::AllDirectories,
        (false, false),
        None,
        None,
        Span::begin(),
    )
    .await
}

/// No node has reported a rollback at any other time, such as after a power loss.
pub(crate) fn none_is_imagined(world: &World) -> Result<(), Violation> {
    match reports() - world.rollbacks.get() {
        0 => Ok(()),
        more => Err(Violation::new(
            "only a rollback is reported as one",
            format_args!("{more} further reports"),
        )),
    }
}

fn reports() -> u64 {
    counts()
        .remove("case: a replica was rolled back")
        .unwrap_or(0)
}

/// Takes a snapshot, and restores it after `time` and a message. Returns what the node had applied.
/// It does nothing if the node has restarted meanwhile, because such a copy is refused.
async fn roll_back(
    world: &Rc<World>,
    machine: &Machine,
    time: Duration,
) -> Option<Vec<(Value, u64)>> {
    let process = machine.process()?;
    machine.disk.take_snapshot().expect("a readable directory");
    sleep(time).await;
    let topic = OPEN_CHATS[0].into();
    backend::call(Rc::clone(world), Call::Publish { topic }).await;
    let lost = applied(machine.index).await;
    sleep(COMMIT_SPREADS_WITHIN).await;
    machine.process().filter(|it| Arc::ptr_eq(it, &process))?;
    tell(&machine.name, "is rolled back");
    machine.kill();
    machine.disk.roll_back().expect("a movable directory");
    Some(lost)
}

/// The applied index of each of the node's groups.
async fn applied(node: usize) -> Vec<(Value, u64)> {
    let status = Request::new("GET", "status").ask(node).await;
    let groups = status
        .iter()
        .flat_map(|it| it["groups"].as_array().expect("groups"));
    groups
        .map(|it| {
            (
                it["group"].clone(),
                it["applied"].as_u64().expect("an index"),
            )
        })
        .collect()
}
