//! Injects a fault, and ends it.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::backups::{self, Backups};
use super::{
    ceiling, clean_start, clocks, connections, costs, deletions, fleet, greed, healing, hoarder,
    logouts, membership_files, operator, ordered_queue, outcast, partial_partition, permissions,
    rebalance, refill, refusals, retained_answers, rollback, slips, slowness,
};
use crate::hooks::ARMED;
use crate::machine::Machine;
use crate::network::filters;
use crate::os::{lock, random};
use crate::plan::{Fault, Sources};
use crate::record::{Span, Trouble, Violation};
use crate::story::{count, kind, tell};
use crate::world::{CLIENTS, World};

/// How long a fault waits for the acknowledgement, sync or fail point at which a node is to die.
const DEATH_WITHIN: Duration = Duration::from_secs(3);

pub(crate) async fn inject(world: Rc<World>, fault: Fault, ms: u64) {
    let (time, mut backup) = (Duration::from_millis(ms), None);
    // A restore would undo changes, and the operator would have to repeat them.
    let _no_changes = match fault {
        Fault::RollBackMajority { .. } | Fault::Restore { .. } => {
            Some(world.change_turn.lock().await)
        }
        _ => None,
    };
    if matches!(fault, Fault::Restore { sources, .. } if sources.has_backup()) {
        let span = backups::extend_chain(&world).await;
        backup = Some((world.backups.borrow().clone(), span));
        sleep(time).await;
    }
    let unfilled = backup.clone().filter(|_| {
        matches!(
            fault,
            Fault::Restore {
                is_state_only: true,
                ..
            }
        )
    });
    let turn = match fault {
        Fault::RemoveNode(_)
        | Fault::DeleteFiles { .. }
        | Fault::ShortenLog { .. }
        | Fault::ObservedSlow(_)
        | Fault::Outcast { .. }
        | Fault::Healing(_)
        | Fault::Hoard
        | Fault::Costs
        | Fault::LoseNewNode(_)
        | Fault::Revocations
        | Fault::Fleet
        | Fault::Logouts
        | Fault::RetainedAnswers
        | Fault::StaleReads
        | Fault::Greed
        | Fault::Ceiling
        | Fault::Crowd
        | Fault::MissedJoin(_)
        | Fault::Pool { .. }
        | Fault::ObservedRebalance
        | Fault::CleanStart
        | Fault::Erasures
        | Fault::ConnectionEvents
        | Fault::Receipts
        | Fault::Channels
        | Fault::OrderedQueue
        | Fault::Refusals
        | Fault::MembershipFiles(_)
        | Fault::ReplaceNode(_)
        | Fault::MoveFilesAway(_)
        | Fault::CloneNode(_)
        | Fault::Unmount
        | Fault::RollBack(_)
        | Fault::RollBackMajority { .. }
        | Fault::Restore { .. } => (None, Some(world.fault_turn.write().await)),
        _ => (Some(world.fault_turn.read().await), None),
    };
    tell("fault", format_args!("{fault:?} for {ms} ms"));
    count(format_args!("fault: {}", kind(&fault)));
    let trouble = match fault {
        Fault::Isolate(node) => Trouble::Isolated(node),
        Fault::Freeze(node) => Trouble::Frozen(node),
        Fault::WrongClock { .. } if clocks::outvote_one(&world) => Trouble::Outside,
        Fault::RetainedAnswers
        | Fault::FailReceiver
        | Fault::CleanStart
        | Fault::OrderedQueue
        | Fault::Refusals
        | Fault::Hoard => Trouble::Outside,
        _ => Trouble::Other,
    };
    let index = world.record.borrow().faults.len();
    world
        .record
        .borrow_mut()
        .faults
        .push((trouble, Span::begin()));
    let applying = world.within(
        "the operator's procedure ends",
        apply(&world, &fault, time, backup),
    );
    let mut result = applying.await.flatten();
    world.record.borrow_mut().faults[index].1.end();
    tell("fault", format_args!("{fault:?} ends"));
    drop(turn);
    if let (Some((backups, _)), Ok(())) = (unfilled, &result) {
        sleep(time).await;
        result = world
            .within("history is restored", refill::run(&world, backups))
            .await
            .flatten();
    }
    world.record.borrow_mut().violations.extend(result.err());
}

pub(super) async fn apply(
    world: &Rc<World>,
    fault: &Fault,
    time: Duration,
    backup: Option<(Backups, Span)>,
) -> Result<(), Violation> {
    let (machines, links) = (&world.machines, &world.links);
    let name = |node: usize| machines[node].name.as_str();
    match *fault {
        Fault::Stop(node) => {
            machines[node].stop();
            machines[node].keep_down(time).await;
        }
        Fault::Kill(node) => {
            machines[node].kill();
            machines[node].keep_down(time).await;
        }
        Fault::KillAt(ref point) => {
            *lock(&ARMED) = Some(point.clone());
            let dead = await_death(machines).await;
            lock(&ARMED).take();
            if let Some(machine) = dead {
                machine.kill();
                machine.keep_down(time).await;
            }
        }
        Fault::PowerLoss { node, in_sync } => lose_power(world, node, in_sync, time).await,
        Fault::Blackout => {
            let _ = timeout(DEATH_WITHIN, world.acknowledged.notified()).await;
            join_all(
                world
                    .members()
                    .map(|it| lose_power(world, it.index, 0, time)),
            )
            .await;
        }
        Fault::Freeze(node) => freeze(&machines[node], time).await,
        Fault::StallDisk(node) => {
            machines[node].disk.stall(time);
            sleep(time).await;
        }
        Fault::FillDisk { node, free_mib } => {
            machines[node].disk.leave_free(Some(free_mib << 20));
            sleep(time).await;
            machines[node].disk.leave_free(None);
        }
        Fault::DamagePayloads => {
            let end = Instant::now() + time;
            while !machines[1]
                .disk
                .damage("payloads")
                .expect("a writable directory")
                && Instant::now() < end
            {
                sleep(Duration::from_millis(100)).await;
            }
        }
        Fault::DamagePayloadsInTurn => {
            for machine in world.nodes() {
                machine
                    .disk
                    .damage("payloads")
                    .expect("a writable directory");
                sleep(time).await;
            }
        }
        Fault::Isolate(node) => isolate(world, node, time).await,
        Fault::Cut(a, b) => {
            links.cut(name(a), name(b));
            let observed = partial_partition::observe(world, time).await;
            links.heal(name(a), name(b));
            observed?;
        }
        Fault::CutOneWay(from, to) => {
            links.cut_one_way(name(from), name(to));
            let observed = partial_partition::observe(world, time).await;
            links.heal(name(from), name(to));
            observed?;
        }
        Fault::Delay(node) => {
            let end = Instant::now() + time;
            while Instant::now() < end {
                let delay = Duration::from_millis(random().u64(..700));
                isolate(world, node, delay).await;
                sleep(Duration::from_millis(10)).await;
            }
        }
        Fault::Costs => Box::pin(costs::observe(world, time)).await?,
        Fault::RetainedAnswers => Box::pin(retained_answers::observe(world)).await?,
        Fault::StaleReads => Box::pin(super::stale_reads::observe(world)).await?,
        Fault::Hoard => Box::pin(hoarder::observe(world)).await?,
        Fault::Slow(it) => slowness::inject(world, it, time).await,
        Fault::ObservedSlow(it) => Box::pin(slowness::observe(world, it, time)).await?,
        Fault::MembershipFiles(ref point) => {
            Box::pin(membership_files::observe(world, point)).await?
        }
        Fault::Greed => Box::pin(greed::observe(world)).await?,
        Fault::Ceiling => Box::pin(ceiling::observe(world)).await?,
        Fault::Crowd => Box::pin(super::crowd::observe(world)).await?,
        Fault::MissedJoin(node) => Box::pin(super::missed_join::observe(world, node)).await?,
        Fault::Pool { in_order } => Box::pin(super::pool::observe(world, in_order)).await?,
        Fault::Revocations => Box::pin(permissions::observe(world, time)).await?,
        Fault::Logouts => Box::pin(logouts::observe(world)).await?,
        Fault::Fleet => Box::pin(fleet::observe(world)).await?,
        Fault::Filter(filter) => filters::apply(filter, time).await,
        Fault::CrashLoop { node, every_ms } => {
            let crashing = async {
                loop {
                    sleep(Duration::from_millis(every_ms)).await;
                    machines[node].kill();
                }
            };
            let _: Result<(), _> = timeout(time, crashing).await;
        }
        Fault::Outcast { node, ref faults } => {
            Box::pin(outcast::observe(world, node, faults, time)).await?
        }
        Fault::WrongClock { node, ahead_ms } => clocks::of_one(world, node, ahead_ms, time).await?,
        Fault::WrongClocks(ahead_ms) => clocks::of_all(world, ahead_ms, time).await,
        Fault::Sleep => Box::pin(clocks::sleep_all(world)).await?,
        Fault::LongStop => clocks::stop_for_long(world, time).await,
        Fault::FailReceiver => {
            let mut span = Span::begin();
            world.receiver_faults.update(|it| it + 1);
            sleep(time).await;
            world.receiver_faults.update(|it| it - 1);
            if world.plan.settings.contains_key("publish_check.url") {
                // A failed check closes an MQTT 3 connection.
                span.end();
                world.record.borrow_mut().revocations.push(span);
            }
        }
        Fault::DeleteFiles {
            ref directories,
            stops,
        } => deletions::delete_open_files(world, directories, stops).await?,
        Fault::ShortenLog { node, is_older } => {
            deletions::shorten_log(world, node, is_older).await?
        }
        Fault::Drain(node) => operator::drain(world, node, time).await,
        Fault::Rebalance => rebalance::disturb(world, time).await,
        Fault::ObservedRebalance => Box::pin(rebalance::observe(world)).await?,
        Fault::CleanStart => Box::pin(clean_start::observe(world)).await?,
        Fault::Erasures => Box::pin(super::erasures::observe(world)).await?,
        Fault::ConnectionEvents => Box::pin(connections::observe(world, time)).await?,
        Fault::Receipts => Box::pin(super::receipts::observe(world, time)).await?,
        Fault::Channels => Box::pin(super::channels::observe(world, time)).await?,
        Fault::OrderedQueue => Box::pin(ordered_queue::observe(world)).await?,
        Fault::Refusals => Box::pin(refusals::observe(world)).await?,
        Fault::AddNode => {
            machines.iter().for_each(|it| it.is_in_use.set(true));
            sleep(time).await;
        }
        Fault::SetFactor(factor) => healing::factor::set(world, factor).await,
        Fault::Healing(ref stages) => Box::pin(healing::observe(world, stages)).await?,
        Fault::RemoveNode(node) => operator::remove(world, node).await,
        Fault::LoseNewNode(ms) => operator::lose_new_node(world, Duration::from_millis(ms)).await,
        Fault::ReplaceNode(node) => operator::replace(world, node, time).await,
        Fault::MoveFilesAway(ref directory) => slips::move_away(world, directory, time).await,
        Fault::CloneNode(node) => slips::clone_node(world, node).await?,
        Fault::RollBack(node) => Box::pin(rollback::of_minority(world, node, time)).await?,
        Fault::RollBackMajority { node, restarts } => {
            Box::pin(rollback::of_majority(world, node, restarts, time)).await?;
        }
        Fault::Unmount => operator::unmount(world, time).await?,
        Fault::Restore {
            sources,
            doubles_partitions,
            is_state_only,
            factor,
        } => {
            world.all_ready().await?;
            let (backup, mut span) = backup.unzip();
            if sources == Sources::Standby {
                span = Some(Box::pin(super::standby::lose_site(world, time)).await?);
            }
            operator::restore(
                world,
                sources,
                (doubles_partitions, is_state_only),
                factor,
                backup,
                span.unwrap_or_else(Span::begin),
            )
            .await?;
        }
    }
    Ok(())
}

pub(super) async fn freeze(machine: &Machine, time: Duration) {
    let process = machine.process();
    process
        .iter()
        .for_each(|it| it.is_frozen.store(true, Relaxed));
    sleep(time).await;
    process
        .iter()
        .for_each(|it| it.is_frozen.store(false, Relaxed));
}

pub(super) async fn isolate(world: &World, node: usize, time: Duration) {
    let name = &world.machines[node].name;
    let others = world.machines.iter().filter(|it| it.index != node);
    others
        .clone()
        .for_each(|it| world.links.cut(name, &it.name));
    sleep(time).await;
    others.for_each(|it| world.links.heal(name, &it.name));
}

pub(super) async fn await_death(machines: &[Machine]) -> Option<&Machine> {
    let is_dead = |it: &&Machine| it.process().is_some_and(|it| it.is_dead.load(Relaxed));
    let dying = async {
        loop {
            match machines.iter().find(is_dead) {
                Some(machine) => return machine,
                None => sleep(Duration::from_millis(1)).await,
            }
        }
    };
    timeout(DEATH_WITHIN, dying).await.ok()
}

pub(super) async fn lose_power(world: &World, node: usize, in_sync: u32, time: Duration) {
    let machine = &world.machines[node];
    if in_sync > 0 {
        machine.disk.kill_in_sync(Some(in_sync));
        await_death(std::slice::from_ref(machine)).await;
    }
    cut_power(world, machine);
    machine.keep_down(time).await;
    restore_power(world, machine);
}

/// Unlike a crash, this closes no connection: peers learn of it when the machine is back.
pub(super) fn cut_power(world: &World, machine: &Machine) {
    peers_of(world, machine).for_each(|peer| world.links.cut(&machine.name, peer));
    tell(&machine.name, "loses power");
    machine.kill();
    machine.disk.lose_power().expect("a readable directory");
}

pub(super) fn restore_power(world: &World, machine: &Machine) {
    peers_of(world, machine).for_each(|peer| world.links.heal(&machine.name, peer));
}

fn peers_of<'a>(world: &'a World, machine: &Machine) -> impl Iterator<Item = &'a str> {
    let names = world.machines.iter().map(|it| it.name.as_str());
    names.filter(|it| *it != machine.name).chain([CLIENTS])
}
