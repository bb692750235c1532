//! The alarm for replicated state that is near its ceiling of memory.

use std::collections::BTreeSet;

use magpie_cluster::GroupStatus;

use super::limits::USED_MAX;
use super::{Alarm, Kind, Severity};

/// The text names no partition and no figure, so that the alarms of all leaders are equal and shown once.
pub(super) fn of_ceilings(groups: &[GroupStatus]) -> impl Iterator<Item = Alarm> {
    let led = groups.iter().filter(|it| it.leading);
    let memories = led.filter_map(|it| Some(it.holds.as_ref()?.memory));
    let full = memories.filter(|it| it.used() >= Some(USED_MAX) && !it.is_small());
    let largest = full.filter_map(|it| it.parts().into_iter().max_by_key(|(_, bytes)| *bytes));
    BTreeSet::from_iter(largest.map(|(part, _)| part)).into_iter().map(|part| {
        let what = match part {
            "sessions" => "sessions and subscriptions",
            "retained" => "retained messages",
            "scheduled" => "scheduled messages",
            "keys" => "idempotency keys",
            "pending" => "pending wills, events and erasures",
            "queued" => "queued messages",
            other => other,
        };
        let text = format!("A partition has used 80 % or more of its share of memory, most of it for {what}, and refuses growth at 100 %: remove data, raise memory_max on the node that has the least, or add nodes");
        Alarm::about_cluster(Kind::MemoryLow, Severity::Warning, text).with_subject(part)
    })
}
