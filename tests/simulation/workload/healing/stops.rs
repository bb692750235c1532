//! Neither `/stoppablez` nor a drain lets an operator take a node that a majority needs.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::layout::{Group, Layout, Nodes, names};
use super::rules::Rules;
use crate::machine::name_of;
use crate::record::Violation;
use crate::story::count;
use crate::workload::api::Request;

/// A drain first queries the dead nodes. To wait for that would stall the other observations.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);

/// The answers of a node that a majority needs.
pub(super) struct Answers {
    node: usize,
    /// Whether `/stoppablez` passes; `None` without a response.
    may_stop: Option<bool>,
    /// Whether a drain would begin; `None` without a response.
    may_drain: Option<bool>,
}

/// Queries the `live` nodes that a majority needs in this layout.
pub(super) async fn ask(layout: &Layout, live: &Nodes) -> Vec<Answers> {
    let is_needed = |node: &usize| layout.groups().any(|it| needs(it, *node, live));
    join_all(live.iter().copied().filter(is_needed).map(ask_node)).await
}

async fn ask_node(node: usize) -> Answers {
    let stop = Request::new("GET", "/stoppablez");
    let drain = Request::new("GET", "drain");
    let (stop, drain) = tokio::join!(
        timeout(ANSWER_WITHIN, stop.send(node)),
        timeout(ANSWER_WITHIN, drain.ask(node)),
    );
    Answers {
        node,
        may_stop: stop.ok().and_then(Result::ok).map(|it| it.0 == 200),
        may_drain: drain.ok().flatten().map(|it| it["refusal"].is_null()),
    }
}

/// Judges answers by the layouts before and after them. A group does not count while its voters
/// change: it then lists the old and the new ones, which are more than the factor.
pub(super) fn check(
    answers: &[Answers],
    before: &Layout,
    after: &Layout,
    rules: &Rules<'_>,
) -> Result<(), Violation> {
    let live = &rules.live;
    for (at, (old, group)) in before.groups().zip(after.groups()).enumerate() {
        let is_partition = at < after.partitions.len();
        let has_surplus = is_partition && group.voters.len() > rules.factor;
        if !old.is_led || old.voters != group.voters || has_surplus {
            continue;
        }
        for answer in answers.iter().filter(|it| needs(group, it.node, live)) {
            for (action, is_allowed) in [("stop", answer.may_stop), ("drain", answer.may_drain)] {
                match is_allowed {
                    Some(true) => return Err(violation(action, answer.node, group, live)),
                    Some(false) if is_partition => count_refusal(action, group),
                    Some(false) | None => {}
                }
            }
        }
    }
    Ok(())
}

/// The manual exempts unavailable partitions, and groups with fewer than three voters.
fn needs(group: &Group, node: usize, live: &Nodes) -> bool {
    let voters = &group.voters;
    group.is_led && voters.len() >= 3 && voters.contains(&node) && group.margin(live) == 0
}

fn violation(action: &str, node: usize, group: &Group, live: &Nodes) -> Violation {
    let detail = format_args!(
        "{} may {action}, but the voters are {}, and only {} run",
        name_of(node),
        names(&group.voters),
        names(live)
    );
    Violation::new("no stop or drain may cost a majority", detail)
}

fn count_refusal(action: &str, partition: &Group) {
    count(format_args!("healing: a {action} is refused"));
    if partition.voters.len() >= 5 {
        count(format_args!(
            "healing: a {action} is refused with five replicas"
        ));
    }
    if !partition.replicas.is_subset(&partition.voters) {
        count(format_args!("healing: a {action} is refused during a copy"));
    }
}
