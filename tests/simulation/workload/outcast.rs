//! Leaves any faults of one node in place, and requires progress from the others. Other steps
//! require it only after their faults have ended.

use std::rc::Rc;
use std::time::Duration;

use futures::future::{join, join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::api::Request;
use super::faults::apply;
use super::slowness::canary;
use super::slowness::sick_node::{ROUND_EVERY, use_node};
use super::slowness::violates;
use crate::machine::Machine;
use crate::plan::{Effect, Fault, Filter};
use crate::record::Violation;
use crate::story::{count, kind};
use crate::world::World;

/// A node whose probation is over reports a drain for a moment, until it has rejoined.
const DRAIN_ENDS_WITHIN: Duration = Duration::from_secs(1);

pub(super) async fn observe(
    world: &Rc<World>,
    node: usize,
    faults: &[Fault],
    time: Duration,
) -> Result<(), Violation> {
    let is_up = || world.nodes().all(Machine::is_up);
    world.until("all nodes run", is_up).await?;
    // A node's first change of a membership takes about six more round trips, even without a fault.
    if world.plan.round_trip_ms() > 0 {
        let leave = canary::leave("nobody", &canary::topic("nobody"));
        join_all(world.nodes().map(|it| leave.ask(it.index))).await;
    }
    faults
        .iter()
        .for_each(|it| count(format_args!("outcast: {}", kind(it))));
    let applying = try_join_all(faults.iter().map(|it| apply(world, it, time, None)));
    let (applied, watched) =
        join(applying, watch(world, &world.machines[node], faults, time)).await;
    applied.and(watched)
}

async fn watch(
    world: &World,
    outcast: &Machine,
    faults: &[Fault],
    time: Duration,
) -> Result<(), Violation> {
    let start = Instant::now();
    let harmless_after_ms = faults.iter().map(Fault::harmless_after_ms).max();
    sleep(Duration::from_millis(harmless_after_ms.unwrap_or_default())).await;
    let others = Vec::from_iter(world.nodes().filter(|it| it.index != outcast.index));
    if outcast.is_in_use.get() && faults.iter().any(is_obvious) {
        expect_alarm(&others, outcast).await?;
    }
    // A round must not last into the node's return, which may cost an election.
    let round_takes = ROUND_EVERY + Duration::from_millis(world.plan.observation_ms());
    for round in (0..).take_while(|_| start.elapsed() + round_takes < time) {
        // The previous outcast may finish its probation while this one is in service.
        let is_in_service = faults.iter().all(may_be_relayed) && outcast.is_ready();
        if is_in_service && others.iter().any(|it| it.is_draining()) {
            sleep(DRAIN_ENDS_WITHIN).await;
        }
        let is_spare = |it: &Machine| is_in_service && it.is_set_aside();
        let others = Vec::from_iter(others.iter().filter(|it| !is_spare(it)));
        if let Some(unready) = others.iter().find(|it| !it.is_ready()) {
            return Err(Violation::new(
                "a majority that can talk is ready",
                &unready.name,
            ));
        }
        try_join_all(others.iter().map(|it| use_node(world, it.index, round)))
            .await
            .map_err(violates("a majority that can talk serves its clients"))?;
        count("outcast: the others serve promptly");
        // A load balancer sends clients to it. With other faults, its readiness may be out of date.
        if is_in_service && faults.iter().all(breaks_links) && outcast.is_ready() {
            count("outcast: it is still ready");
            let used = use_node(world, outcast.index, round).await;
            if outcast.is_ready() && start.elapsed() < time {
                used.map_err(violates("a ready node serves its clients"))?;
            }
        }
        sleep(ROUND_EVERY).await;
    }
    Ok(())
}

const fn breaks_links(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Filter(Filter {
            effect: Effect::Drop | Effect::DropAbove(_),
            ..
        })
    )
}

const fn may_be_relayed(fault: &Fault) -> bool {
    breaks_links(fault) || matches!(fault, Fault::Filter(Filter { peer: Some(_), .. }))
}

/// Whether an alarm must name the node. A slowness may be too slight for that.
const fn is_obvious(fault: &Fault) -> bool {
    breaks_links(fault) || matches!(fault, Fault::CrashLoop { .. })
}

async fn expect_alarm(others: &[&Machine], outcast: &Machine) -> Result<(), Violation> {
    let request = Request::new("GET", "alarms");
    let alarms = join_all(others.iter().map(|it| request.text(it.index))).await;
    match alarms.iter().any(|it| it.contains(&outcast.name)) {
        true => Ok(()),
        false => Err(Violation::new(
            "an alarm names a broken link or a crashing node",
            format_args!("{} is not in {alarms:?}", outcast.name),
        )),
    }
}
