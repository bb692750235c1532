//! Observes the cluster while one link between two nodes is cut: all nodes stay ready, and leadership settles.

use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until};

use super::api::Request;
use super::slowness::slow_members;
use crate::record::{At, Violation};
use crate::story::count;
use crate::world::World;

/// The promise: how long a partial partition may disturb the cluster.
const RELAYED_WITHIN: Duration = Duration::from_secs(2);
/// An election in that time is followed by a transfer back to the preferred leader.
const SETTLED_WITHIN: Duration = Duration::from_secs(7);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Returns after `time`. It checks nothing if another fault may interfere, or on long links.
pub(super) async fn observe(world: &World, time: Duration) -> Result<(), Violation> {
    let (began, start) = (At::now(), Instant::now());
    let is_alone =
        || world.plan.distances_ms.is_empty() && world.record.borrow().faults_since(began) == 1;
    // A node that an earlier fault has set aside is still on probation.
    if is_alone()
        && let Some(node) = world.nodes().find(|it| !it.is_ready())
        && slow_members(node.index)
            .await
            .is_ok_and(|it| !it.is_empty())
    {
        sleep_until(start + time).await;
        return Ok(());
    }
    let mut settled = None;
    sleep(time.min(RELAYED_WITHIN)).await;
    while start.elapsed() < time && is_alone() {
        if let Some(node) = world.nodes().find(|it| !it.is_ready()) {
            let detail = format_args!("{} after {:?}", node.name, start.elapsed());
            return Err(Violation::new(
                "a partial partition leaves all nodes ready",
                detail,
            ));
        }
        if settled.is_none() && start.elapsed() > SETTLED_WITHIN {
            settled = terms(world).await;
        }
        sleep(LOOK_EVERY).await;
    }
    if let Some(before) = settled
        && let Some(after) = terms(world).await.filter(|_| is_alone())
    {
        count(format_args!("partial partition: leadership observed"));
        if before != after {
            let detail = format_args!("the terms went from {before:?} to {after:?}");
            return Err(Violation::new(
                "leadership settles in a partial partition",
                detail,
            ));
        }
    }
    sleep_until(start + time).await;
    Ok(())
}

/// The term of each replica of each node.
async fn terms(world: &World) -> Option<Vec<Vec<u64>>> {
    let mut terms = Vec::new();
    for node in world.nodes() {
        let status = Request::new("GET", "status").ask(node.index).await?;
        let term = |group: &Value| group["term"].as_u64();
        terms.push(
            status["groups"]
                .as_array()?
                .iter()
                .map(term)
                .collect::<Option<_>>()?,
        );
    }
    Some(terms)
}
