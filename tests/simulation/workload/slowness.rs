//! Slows down one node or the whole cluster, and observes what clients and the operator then see.

pub(super) mod canary;
mod revocation;
pub(super) mod sick_node;
mod whole_cluster;

use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::api::Request;
use super::faults::{freeze, isolate};
use super::operator;
use crate::machine::name_of;
use crate::plan::Slowness;
use crate::record::Violation;
use crate::story::{count, kind, tell};
use crate::world::World;

/// These two exceed four times the usual delays of any plan.
const SYNC_DELAY: Duration = Duration::from_millis(500);
const LINK_DELAY: Duration = Duration::from_millis(300);
/// This exceeds `cluster.slow_after`, but keeps round trips within the supported range.
const EQUAL_DELAY: Duration = Duration::from_millis(80);
/// A flapping link is down for this time, and then up for as long.
const FLAP: Duration = Duration::from_secs(2);

/// Returns when the slowness has ended.
pub(super) async fn inject(world: &World, slowness: Slowness, time: Duration) {
    tell("fault", format_args!("{slowness:?} begins"));
    count(format_args!("slowness: {}", kind(&slowness)));
    let machines = &world.machines;
    match slowness {
        Slowness::Disk(node) => {
            machines[node].disk.slow_down(SYNC_DELAY, time);
            sleep(time).await;
        }
        Slowness::HungDisk(node) => {
            machines[node].disk.stall(time);
            sleep(time).await;
        }
        Slowness::Links(node) => delay_links(world, node, LINK_DELAY, time).await,
        Slowness::HungLinks(node) => isolate(world, node, time).await,
        Slowness::FlappingLinks(node) => {
            let start = Instant::now();
            while start.elapsed() < time {
                isolate(world, node, FLAP.min(time)).await;
                sleep(FLAP.min(time)).await;
            }
        }
        Slowness::AllDisks => {
            for machine in machines {
                machine.disk.slow_down(EQUAL_DELAY, time);
            }
            sleep(time).await;
        }
        Slowness::AllLinks => {
            // Each end of a link adds half.
            let delay = |node| delay_links(world, node, EQUAL_DELAY / 2, time);
            join_all((0..machines.len()).map(delay)).await;
        }
        Slowness::StalledLinks => {
            join_all(machines.iter().map(|it| isolate(world, it.index, time))).await;
        }
        Slowness::StalledProcesses => {
            join_all(machines.iter().map(|it| freeze(it, time))).await;
        }
    }
}

async fn delay_links(world: &World, node: usize, delay: Duration, time: Duration) {
    let name = &world.machines[node].name;
    let others = world.machines.iter().filter(|it| it.index != node);
    join_all(others.map(|it| world.links.delay(name, &it.name, delay, time))).await;
}

/// Injects the slowness into a healthy cluster, and returns when the cluster has recovered.
pub(super) async fn observe(
    world: &World,
    slowness: Slowness,
    time: Duration,
) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    match slowness.node() {
        Some(node) => sick_node::observe(world, node, slowness, time).await?,
        None => whole_cluster::observe(world, slowness, time).await?,
    }
    for node in world.nodes() {
        let named = slow_members(node.index).await?;
        if !named.is_empty() {
            let detail = format_args!("{} names {named:?}", node.name);
            return Err(Violation::new("no healthy node counts as slow", detail));
        }
    }
    count(format_args!("slowness observed: {}", kind(&slowness)));
    Ok(())
}

/// The members that a node reports as slow or set aside.
pub(super) async fn slow_members(node: usize) -> Result<Vec<Value>, Violation> {
    let status = Request::new("GET", "status").ask(node).await;
    let status =
        status.ok_or_else(|| Violation::new("a node reports its status", name_of(node)))?;
    let members = status["members"].as_array().expect("a list").iter();
    let slow = members.filter(|it| !it["slow"].is_null() || it["set_aside"] == true);
    Ok(slow.cloned().collect())
}

/// Turns the failure of an observer's client into a violation.
pub(super) fn violates(guarantee: &str) -> impl Fn(anyhow::Error) -> Violation {
    move |error| Violation::new(guarantee, format_args!("{error:#}"))
}
