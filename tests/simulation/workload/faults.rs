//! Injects a fault, and ends it.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::backend;
use crate::machine::Machine;
use crate::plan::Fault;
use crate::record::{At, Span};
use crate::story::{count, tell};
use crate::world::{CLIENTS, World, within};

/// How long a power loss waits for its sync.
const SYNC_WITHIN: Duration = Duration::from_secs(2);

pub(crate) async fn inject(world: Rc<World>, fault: Fault, ms: u64) {
    let (_shared, _exclusive) = match fault {
        Fault::Wipe(_) => (None, Some(world.fault_turn.write().await)),
        _ => (Some(world.fault_turn.read().await), None),
    };
    let name = format!("{fault:?}");
    tell("fault", format_args!("{name} for {ms} ms"));
    count(&format!(
        "fault: {}",
        name.split([' ', '(']).next().unwrap_or_default()
    ));
    let mut span = Span::begin();
    apply(&world, fault, Duration::from_millis(ms)).await;
    span.answered = At::now();
    world.record.borrow_mut().faults.push(span);
    tell("fault", format_args!("{name} ends"));
}

async fn apply(world: &World, fault: Fault, time: Duration) {
    let (machines, links) = (&world.machines, &world.links);
    let name = |node: usize| machines[node].name.as_str();
    let others = |node| (0..machines.len()).filter(move |it| *it != node).map(name);
    match fault {
        Fault::Stop(node) => {
            machines[node].stop();
            keep_down(&machines[node], time).await;
        }
        Fault::Kill(node) => {
            machines[node].kill();
            keep_down(&machines[node], time).await;
        }
        Fault::PowerLoss { node, in_sync } => lose_power(world, node, in_sync, time).await,
        Fault::Blackout => {
            join_all((0..machines.len()).map(|node| lose_power(world, node, 0, time))).await;
        }
        Fault::Wipe(node) => {
            let replacing = async {
                backend::await_redundancy(world).await;
                machines[node].kill();
                machines[node].disk.wipe().expect("a removable directory");
                keep_down(&machines[node], time).await;
                backend::await_redundancy(world).await;
            };
            let replaced = within("a wiped node is replaced", replacing).await;
            world.record.borrow_mut().violations.extend(replaced.err());
        }
        Fault::Freeze(node) => {
            let process = machines[node].process();
            process
                .iter()
                .for_each(|it| it.is_frozen.store(true, Relaxed));
            sleep(time).await;
            process
                .iter()
                .for_each(|it| it.is_frozen.store(false, Relaxed));
        }
        Fault::StallDisk(node) => {
            machines[node].disk.stall(time);
            sleep(time).await;
        }
        Fault::Isolate(node) => {
            others(node).for_each(|other| links.cut(name(node), other));
            sleep(time).await;
            others(node).for_each(|other| links.heal(name(node), other));
        }
        Fault::Cut(a, b) => {
            links.cut(name(a), name(b));
            sleep(time).await;
            links.heal(name(a), name(b));
        }
        Fault::CutOneWay(from, to) => {
            links.cut_one_way(name(from), name(to));
            sleep(time).await;
            links.heal(name(from), name(to));
        }
        Fault::WrongClock { node, ahead_ms } => {
            let process = machines[node].process();
            process
                .iter()
                .for_each(|it| it.skew_ms.store(ahead_ms, Relaxed));
            sleep(time).await;
            process.iter().for_each(|it| it.skew_ms.store(0, Relaxed));
        }
        Fault::Drain(node) => {
            // A drain whose outcome is unknown could begin after the request that ends it, so the operator waits for the answer.
            let _ = backend::request(node, "POST", "/drain", None).await;
            sleep(time).await;
            while machines[node].process().is_some()
                && !matches!(
                    backend::request(node, "DELETE", "/drain", None).await,
                    Ok((202 | 409, _))
                )
            {
                sleep(Duration::from_millis(500)).await;
            }
        }
        Fault::FailReceiver => {
            world.receiver_faults.update(|it| it + 1);
            sleep(time).await;
            world.receiver_faults.update(|it| it - 1);
        }
    }
}

async fn keep_down(machine: &Machine, time: Duration) {
    machine.held_down.update(|it| it + 1);
    sleep(time).await;
    machine.held_down.update(|it| it - 1);
}

/// Unlike a crash, this closes no connection: peers learn of it when the machine is back.
async fn lose_power(world: &World, node: usize, in_sync: u32, time: Duration) {
    let machine = &world.machines[node];
    if let Some(process) = machine.process().filter(|_| in_sync > 0) {
        machine.disk.kill_in_sync(Some(in_sync));
        let dying = async {
            while !process.is_dead.load(Relaxed) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let _ = timeout(SYNC_WITHIN, dying).await;
    }
    let names = world.machines.iter().map(|it| it.name.as_str());
    let peers = names.filter(|it| *it != machine.name).chain([CLIENTS]);
    peers
        .clone()
        .for_each(|peer| world.links.cut(&machine.name, peer));
    tell(&machine.name, "loses power");
    machine.kill();
    machine.disk.lose_power().expect("a readable directory");
    keep_down(machine, time).await;
    peers.for_each(|peer| world.links.heal(&machine.name, peer));
}
