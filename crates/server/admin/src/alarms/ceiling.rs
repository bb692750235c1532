//! The alarm for replicated state that is near its ceiling of memory.

use std::collections::BTreeSet;

use magpie_cluster::Status;

use super::limits::USED_MAX;
use super::{Alarm, Kind, Severity};

/// The text names no partition and no figure, so that the alarms of all leaders are equal and shown once.
pub(super) fn of_ceilings(status: &Status) -> impl Iterator<Item = Alarm> {
    let smallest = status
        .groups
        .iter()
        .find_map(|it| it.holds.as_ref()?.memory.smallest);
    let smallest = smallest.and_then(|id| status.members.iter().find(|it| it.id == id.to_string()));
    let nodes = smallest.map_or_else(
        || "the nodes".to_owned(),
        |it| format!("{}, which has the least", it.name),
    );
    let led = status.groups.iter().filter(|it| it.leading);
    let memories = led.filter_map(|it| Some(it.holds.as_ref()?.memory));
    let full = memories.filter(|it| it.used() >= Some(USED_MAX) && !it.is_small());
    let largest = full.filter_map(|it| it.parts().into_iter().max_by_key(|(_, bytes)| *bytes));
    BTreeSet::from_iter(largest.map(|(part, _)| part)).into_iter().map(move |part| {
        let what = match part {
            "sessions" => "sessions and subscriptions",
            "retained" => "retained messages",
            "scheduled" => "scheduled messages",
            "keys" => "idempotency keys",
            "pending" => "pending wills, events and erasures",
            "queued" => "queued messages",
            other => other,
        };
        let text = format!("The stored data takes 80 % or more of the memory that is available for it, most of it for {what}. Growth is refused at 100 %: remove data, add nodes, or raise the memory limit of {nodes}");
        Alarm::about_cluster(Kind::MemoryLow, Severity::Warning, text).with_subject(part)
    })
}

/// The alarm for replicas that a node has not started, because they do not fit into its memory.
pub(crate) fn of_unfit_replicas(node: &str, count: usize) -> Option<Alarm> {
    let text = format!(
        "has no memory for {count} of its replicas, so those partitions lack a copy: raise its memory limit and restart it, or add a node that can take them"
    );
    (count > 0).then(|| {
        Alarm::about_node(node, Kind::MemoryLow, Severity::Critical, text).with_subject("replicas")
    })
}

/// The alarm for a member whose backstop has lowered its offer. Every node raises it with the same text.
pub(crate) fn of_lowered_offer(node: &str) -> Alarm {
    let text = "has lowered its budget for stored data, because it and any other process in its container use more memory than its estimates explain. Its partitions refuse growth sooner: remove data, stop such processes, or raise its memory limit and restart it";
    Alarm::about_node(node, Kind::MemoryLow, Severity::Warning, text).with_subject("budget")
}
