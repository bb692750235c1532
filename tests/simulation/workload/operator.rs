//! The operator's procedures, as the guides describe them, and one slip.

use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use super::api::{RETRY_AFTER, Request};
use super::backups::Backups;
use crate::machine::Machine;
use crate::plan::Sources;
use crate::record::{Restore, Span, Violation};
use crate::story::{count, tell};
use crate::world::World;

pub(super) const NODES_MIN: usize = 3;

pub(super) async fn drain(world: &World, node: usize, time: Duration) {
    // A drain whose outcome is unknown could begin after the request that ends it, so the operator waits for the answer.
    let _ = Request::new("POST", "drain").send(node).await;
    sleep(time).await;
    while world.machines[node].process().is_some()
        && !matches!(
            Request::new("DELETE", "drain").send(node).await,
            Ok((202 | 409, _))
        )
    {
        sleep(RETRY_AFTER).await;
    }
}

pub(super) async fn replace(world: &World, node: usize, time: Duration) {
    let machine = &world.machines[node];
    if machine.is_in_use.get() {
        await_redundancy(world).await;
        machine.kill();
        machine.disk.wipe().expect("a removable directory");
        machine.keep_down(time).await;
        await_redundancy(world).await;
    }
}

pub(super) async fn remove(world: &World, node: usize) {
    let machine = &world.machines[node];
    if !machine.is_in_use.get() || world.nodes().count() <= NODES_MIN {
        return;
    }
    await_redundancy(world).await;
    machine.stop();
    forget(world, machine).await;
}

pub(super) async fn lose_new_node(world: &World, after: Duration) {
    if let Some(machine) = world.machines.iter().find(|it| !it.is_in_use.get()) {
        await_redundancy(world).await;
        machine.is_in_use.set(true);
        sleep(after).await;
        machine.kill();
        forget(world, machine).await;
    }
}

async fn forget(world: &World, machine: &Machine) {
    remove_member(world, machine).await;
    await_redundancy(world).await;
}

pub(super) async fn remove_member(world: &World, machine: &Machine) {
    machine.is_in_use.set(false);
    // Its request to join may still be on its way.
    sleep(Duration::from_secs(2)).await;
    // It is refused until the node is down.
    let request = Request::new("DELETE", format!("nodes/{}", machine.name));
    while !matches!(request.send(world.any_node()).await, Ok((204 | 404, _))) {
        sleep(RETRY_AFTER * 2).await;
    }
    count("operator: a node is removed");
    machine.kill();
    machine.disk.wipe().expect("a removable directory");
}

/// Waits until every node is a member and has caught up, and says that the cluster can do without it.
pub(super) async fn await_redundancy(world: &World) {
    loop {
        sleep(RETRY_AFTER * 2).await;
        let mut is_redundant = world.nodes().all(Machine::is_ready);
        for node in world.nodes().map(|it| it.index) {
            let answer = async |path| Request::new("GET", path).ask(node).await;
            let has_all =
                |it: Value| it["nodes"].as_array().map(Vec::len) == Some(world.members().count());
            is_redundant = is_redundant
                && answer("/syncedz").await.is_some()
                && answer("/stoppablez").await.is_some()
                && answer("status")
                    .await
                    .is_some_and(|it| it["under_replicated_partitions"][0].is_null())
                && answer("nodes").await.is_some_and(has_all);
        }
        if is_redundant {
            return;
        }
    }
}

/// With the cluster id pinned, nodes whose volumes are missing serve nobody.
pub(super) async fn unmount(world: &World, time: Duration) -> Result<(), Violation> {
    await_redundancy(world).await;
    let status = Request::new("GET", "status").insist(world).await;
    for machine in &world.machines {
        machine.pin_cluster(status["cluster_id"].as_str().expect("a cluster"));
        machine.kill();
        machine.is_mounted.set(false);
    }
    sleep(time).await;
    let ready = world.nodes().find(|it| it.is_ready());
    for machine in &world.machines {
        machine.kill();
        machine.is_mounted.set(true);
    }
    ready.map_or(Ok(()), |it| {
        Err(Violation::new("no node serves another cluster", &it.name))
    })
}

/// Loses the whole cluster, and follows the recovery guide. The sources have everything that precedes `span`.
pub(super) async fn restore(
    world: &World,
    sources: Sources,
    (doubles_partitions, is_state_only): (bool, bool),
    factor: Option<usize>,
    backup: Option<Backups>,
    span: Span,
) -> Result<(), Violation> {
    tell("operator", "the cluster is lost");
    count(format_args!("restore: {sources:?}"));
    let is_lossy = sources != Sources::AllDirectories;
    let number = world.record.borrow().restores.len();
    world
        .record
        .borrow_mut()
        .restores
        .push(Restore { span, is_lossy });
    let (survivor, mut directories) = (world.any_node(), Vec::new());
    for machine in world.members() {
        machine.held_down.update(|it| it + 1);
        machine.kill();
        let old = machine.disk.root.with_extension(format!("old{number}"));
        machine.disk.set_aside(&old).expect("a movable directory");
        let survives = match sources {
            Sources::Backup => false,
            Sources::BackupAndSurvivor => machine.index == survivor,
            Sources::AllDirectories => true,
            Sources::Standby => machine.is_standby,
        };
        directories.extend(survives.then_some(old));
    }
    // The first is among the seeds.
    let first = world.nodes().next().expect("a node");
    let (target, backup) = (first.disk.root.clone(), backup.map(Backups::into_source));
    let partitions = world.partitions.get() * (1 + u32::from(doubles_partitions));
    world.partitions.set(partitions);
    factor.iter().for_each(|it| world.factor.restored(*it));
    let restoring = first.run_tool(move || {
        let sources = magpie_restore::Sources {
            directories,
            backup,
            erasures: None,
            is_state_only,
        };
        let mut restore = magpie_restore::Restore::prepare(sources, &target, Some(partitions))?;
        if let Some(factor) = factor {
            restore.set_replication_factor(factor as u8);
        }
        restore.run(!is_lossy)
    });
    let restored = restoring
        .await
        .map_err(|it| Violation::new("a restore succeeds", it))?;
    tell(
        "operator",
        format_args!(
            "has restored {:?}, lacking {:?}",
            restored.contents, restored.gaps
        ),
    );
    first.disk.lose_power().expect("a readable directory");
    world
        .machines
        .iter()
        .for_each(|it| it.pin_cluster(&restored.cluster.to_string()));
    // Long enough for the old cluster's last packets to arrive.
    sleep(Duration::from_secs(1)).await;
    world.record.borrow_mut().restores[number].span.end();
    if is_lossy {
        world.record.borrow_mut().reschedule(span);
    }
    if matches!(sources, Sources::BackupAndSurvivor | Sources::Standby) {
        world.record.borrow_mut().repeat_wills(span);
    }
    world
        .members()
        .for_each(|machine| machine.held_down.update(|it| it - 1));
    if world.plan.sink.is_some() {
        world.all_ready().await?;
        Request::new("POST", "sinks/archive/resume")
            .insist(world)
            .await;
    }
    await_redundancy(world).await;
    Ok(())
}
