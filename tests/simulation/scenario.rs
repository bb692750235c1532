//! The phases of a run: the set-up, the plan's steps, the time in which everything settles, and the teardown.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::{JoinHandle, JoinSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

use crate::check;
use crate::plan::{
    Action, EXPIRE_WITHIN, Fault, GROUPS, Leave, OPEN_CHATS, REBUILD_AFTER, Role, Step, USERS,
};
use crate::record::{At, Record, Violation};
use crate::story::{count, tell};
use crate::workload::api::Request;
use crate::workload::backups;
use crate::workload::device::Device;
use crate::workload::{
    backend, cached_device, changes, deletions, faults, healing, import, last_state, moderator,
    other_broker, receiver, rollback, sensors, settings, standby, switches, teardown,
};
use crate::world::World;

/// How long the run goes on after all that must happen has happened, to see what must not.
const AFTERMATH: Duration = Duration::from_secs(4);

/// How long a cluster that has just recovered may take to clear its disks, in a plan with a short deadline.
const REMOVED_WITHIN: Duration = Duration::from_secs(25);

pub(crate) async fn play(world: &Rc<World>) -> Result<(), Violation> {
    let mut devices = set_up(world).await?;
    let is_over = Rc::new(Cell::new(false));
    let users = (0..USERS).filter(|_| world.plan.has_caches);
    let caches = Vec::from_iter(users.map(|user| {
        spawn_local(cached_device::run(
            Rc::clone(world),
            user,
            Rc::clone(&is_over),
        ))
    }));
    let fleet = world
        .within("the fleet's set-up", sensors::start(world))
        .await?;
    follow_plan(world, &devices).await?;
    world.within("the fleet stops", fleet.finish(world)).await?;
    settle(world, &mut devices).await?;
    is_over.set(true);
    world
        .until("caches catch up", || {
            caches.iter().all(JoinHandle::is_finished)
        })
        .await?;
    let flushed = At::now();
    finish_erasures(world).await?;
    sleep(AFTERMATH).await;
    check::disks(world, flushed)?;
    world
        .within("a read of metrics", deletions::check_alarms(world))
        .await??;
    if world.plan.is_imported {
        world
            .within("a read of the import", import::check(world))
            .await??;
    }
    settings::check(world, |_| true).await;
    rollback::none_is_imagined(world)?;
    count_metrics(world).await;
    let Some(seconds) = world.plan.empty_within_s else {
        return Ok(());
    };
    tell("operator", "deletes everything");
    devices.iter().for_each(|it| it.act(disconnect(None)));
    world
        .until("devices leave", || devices.iter().all(Device::is_asleep))
        .await?;
    world
        .within("the teardown", teardown::delete_all(world))
        .await?;
    check::leftovers(world, Duration::from_secs(seconds)).await
}

/// Returns the plan's devices, and the auditor.
async fn set_up(world: &Rc<World>) -> Result<Vec<Device>, Violation> {
    spawn_local(receiver::serve(Rc::clone(world)));
    spawn_local(moderator::serve(Rc::clone(world)));
    spawn_local(other_broker::serve(Rc::clone(world)));
    if world.plan.is_imported {
        world.within("the import", import::begin(world)).await??;
    }
    world.all_ready().await?;
    Box::pin(switches::observe(world)).await?;
    if world.plan.checks_last_state {
        Box::pin(last_state::observe(world)).await?;
    }
    world.within("the set-up", changes::set_up(world)).await?;
    let auditor = world.plan.auditor();
    let devices: Vec<_> = (0..=auditor).map(|it| Device::start(world, it)).collect();
    for (device, profile) in devices.iter().zip(&world.plan.devices) {
        if profile.role == Role::Worker {
            device.act(Action::JoinShareGroup);
        }
    }
    for (filter, qos) in [("#", 2), ("$events/#", 1)] {
        devices[auditor].act(Action::Subscribe {
            filter: filter.into(),
            qos,
        });
    }
    world
        .until("devices connect", || devices.iter().all(Device::is_idle))
        .await?;
    Ok(devices)
}

async fn follow_plan(world: &Rc<World>, devices: &[Device]) -> Result<(), Violation> {
    let (began, mut faults, mut calls) = (Instant::now(), JoinSet::new(), JoinSet::new());
    let restores_backup = |step: &Step| matches!(step, Step::Fault(Fault::Restore { sources, .. }, _) if sources.has_backup());
    // Dropping the set ends the schedule.
    let mut schedule = JoinSet::new();
    if world.plan.steps.iter().any(|it| restores_backup(&it.1)) {
        schedule.spawn_local(backups::follow_schedule(Rc::clone(world)));
    }
    for (at_ms, step) in world.plan.steps.iter().cloned() {
        sleep_until(began + Duration::from_millis(at_ms)).await;
        let world = Rc::clone(world);
        match step {
            Step::Device(device, action) => devices[device].act(action),
            Step::Backend(call) => drop(calls.spawn_local(backend::call(world, call))),
            Step::Change(change) => drop(calls.spawn_local(changes::make(world, change))),
            Step::Fault(fault, ms) => drop(faults.spawn_local(faults::inject(world, fault, ms))),
        }
    }
    while world
        .within("a fault ends", faults.join_next())
        .await?
        .is_some()
    {}
    tell("operator", "all faults have ended");
    world.all_ready().await?;
    if world.plan.has_standby {
        world
            .within("the standby catches up", Box::pin(standby::check(world)))
            .await??;
    }
    if world.plan.settings.contains_key(REBUILD_AFTER) {
        let checking = Box::pin(healing::check(world));
        world.within("the placement settles", checking).await??;
    }
    while world
        .within("a call to the API", calls.join_next())
        .await?
        .is_some()
    {}
    Ok(())
}

/// Waits for all that must happen, first while some devices are still offline.
async fn settle(world: &Rc<World>, devices: &mut Vec<Device>) -> Result<(), Violation> {
    let is_quiet = |it: &Device| it.is_idle() || it.is_asleep();
    world
        .until("devices finish their work", || devices.iter().all(is_quiet))
        .await?;
    eventually(world, check::liveness_while_offline).await?;
    // Once the queues are drained, their files are gone with whatever an erasure has missed in them.
    let quiet = At::now();
    if world.plan.settings.contains_key(EXPIRE_WITHIN) {
        sleep(REMOVED_WITHIN).await;
    } else if !world.record.borrow().erasures.is_empty()
        || world
            .record
            .borrow()
            .messages
            .iter()
            .any(|it| it.expiry_s.is_some())
    {
        finish_erasures(world).await?;
    }
    check::disks(world, quiet)?;
    let are_idle = |devices: &[Device]| {
        devices.iter().for_each(Device::wake);
        devices.iter().all(Device::is_idle)
    };
    tell("operator", "all devices return");
    world.until("devices return", || are_idle(devices)).await?;
    // A session that is lost while its device is connected shows only at the next CONNECT.
    for (device, profile) in devices.iter().zip(&world.plan.devices) {
        if profile.expiry_s > 0 {
            device.act(disconnect(Some(0)));
        }
    }
    for (index, device) in devices.iter().enumerate() {
        if world.plan.has_chats() && world.plan.user(index).is_some() {
            device.act(Action::ListChats);
        }
    }
    let latecomer = Device::start(world, devices.len());
    latecomer.act(Action::Subscribe {
        filter: "+/#".into(),
        qos: 2,
    });
    devices.push(latecomer);
    world
        .until("devices reconnect", || are_idle(devices))
        .await?;
    for topic in OPEN_CHATS
        .into_iter()
        .chain(GROUPS.map(|it| it.0))
        .filter(|_| world.plan.has_history)
    {
        world
            .within("a read of history", backend::resume(world, topic))
            .await?;
        for back in [None, Some(usize::MAX / 2)] {
            world
                .within(
                    "a read of history",
                    backend::read_history(world, topic, 1000, back),
                )
                .await?;
        }
    }
    eventually(world, check::liveness).await
}

async fn finish_erasures(world: &World) -> Result<(), Violation> {
    let finishing = backend::finish_erasures(world);
    world.within("an erasure leaves the disks", finishing).await
}

const fn disconnect(ms: Option<u64>) -> Action {
    Action::Leave {
        how: Leave::Disconnect,
        ms,
        clean_start: false,
    }
}

async fn eventually(world: &World, check: fn(&Record) -> Vec<Violation>) -> Result<(), Violation> {
    world
        .within("a read of sessions", backend::read_losses(world))
        .await?;
    let missing = || check(&world.record.borrow()).into_iter().next();
    let _ = world.until("", || missing().is_none()).await;
    missing().map_or(Ok(()), Err)
}

/// The nodes share one recorder, so any of them has all counters.
async fn count_metrics(world: &World) {
    let metrics = Request::new("GET", "/metrics").text(world.any_node()).await;
    for (series, value) in metrics
        .lines()
        .filter_map(|it| it.strip_prefix("magpie_")?.rsplit_once(' '))
    {
        if series.contains("_total") && !series.contains(char::is_numeric) && value != "0" {
            count(format_args!("metric: {series}"));
        }
    }
}
