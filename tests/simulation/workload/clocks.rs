//! Sets clocks wrong, and corrects them. The checker judges lifetimes and due times by the true time.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::join;
use tokio::time::sleep;

use super::api::Request;
use crate::machine::Machine;
use crate::record::{At, Span, Violation, WrongClock};
use crate::story::count;
use crate::world::World;

/// A clock that is this far off raises an alarm, also on long links.
const NOTICED_FROM_MS: u64 = 2000;
const NOTICED_WITHIN: Duration = Duration::from_secs(5);

/// Whether the other clocks are a majority if one is wrong.
pub(super) const fn outvote_one(world: &World) -> bool {
    world.plan.nodes >= 3
}

pub(super) async fn of_all(world: &World, ahead_ms: i64, time: Duration) {
    jump(world, &world.machines, ahead_ms, false, time).await;
}

pub(super) async fn of_one(
    world: &World,
    node: usize,
    ahead_ms: i64,
    time: Duration,
) -> Result<(), Violation> {
    let (machine, is_outvoted) = (&world.machines[node], outvote_one(world));
    let jumping = jump(
        world,
        std::slice::from_ref(machine),
        ahead_ms,
        is_outvoted,
        time,
    );
    if !is_outvoted || time < 2 * NOTICED_WITHIN || ahead_ms.unsigned_abs() < NOTICED_FROM_MS {
        jumping.await;
        return Ok(());
    }
    join(jumping, expect_alarm(world, machine, ahead_ms))
        .await
        .1
}

async fn jump(
    world: &World,
    machines: &[Machine],
    ahead_ms: i64,
    is_outvoted: bool,
    time: Duration,
) {
    let shift = |by_ms| {
        for machine in machines {
            machine.skew_ms.fetch_add(by_ms, Relaxed);
        }
    };
    let index = world.record.borrow().wrong_clocks.len();
    world.record.borrow_mut().wrong_clocks.push(WrongClock {
        ahead_ms,
        is_outvoted,
        span: Span::begin(),
    });
    shift(ahead_ms);
    sleep(time).await;
    shift(-ahead_ms);
    world.record.borrow_mut().wrong_clocks[index].span.end();
}

/// Checks nothing if another fault may interfere.
async fn expect_alarm(world: &World, machine: &Machine, ahead_ms: i64) -> Result<(), Violation> {
    let began = At::now();
    sleep(NOTICED_WITHIN).await;
    let alarms = Request::new("GET", "alarms").text(machine.index).await;
    if world.record.borrow().faults_since(began) > 0
        || machine.skew_ms.load(Relaxed) != ahead_ms
        || !machine.is_in_use.get()
    {
        return Ok(());
    }
    count("wrong clock: the alarm is checked");
    if !alarms.contains("\"wrong_clock\"") {
        return Err(Violation::new("a wrong clock raises an alarm", alarms));
    }
    Ok(())
}
