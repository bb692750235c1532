//! The alarm for a slow node, which replaces the alarms about its symptoms.
//!
//! Only the node that gathers the alarms raises it, because nodes may disagree about the cause.

use magpie_cluster::MemberStatus;
use magpie_state::control::Slowness;

use super::nodes::relayed_member;
use super::{Alarm, BEHIND, NOT_READY, Severity, UNREACHABLE};
use crate::peer_query::Gathered;

/// Returns the alarm for a member that is slow, and removes its symptoms from `gathered`.
pub(crate) fn of_slow_node(
    member: &MemberStatus,
    gathered: &mut Gathered<Vec<Alarm>>,
) -> Option<Alarm> {
    let (cause, remedy) = match member.slow {
        Some(Slowness::Disk) => ("has a slow or hung disk", "its volume and I/O limits"),
        Some(Slowness::Network) => ("has a slow network", "its links to the other nodes"),
        Some(Slowness::Cpu) => ("gets too little CPU", "its cpu limit and its host's load"),
        None if member.set_aside => ("is slow", "magpie ctl nodes on another node"),
        None => return None,
    };
    gathered.missing.retain(|it| it.node != member.name);
    for (reporter, alarms) in &mut gathered.answers {
        // To a node with bad links, the other nodes and the leaders seem to be missing.
        let is_reliable = !member.set_aside || *reporter != member.name;
        alarms.retain(|alarm| {
            if alarm.node.as_ref() == Some(&member.name) {
                !is_symptom(&alarm.text)
            } else {
                is_reliable && relayed_member(&alarm.text) != Some(&member.name)
            }
        });
    }
    let (severity, effect) = if member.set_aside {
        (Severity::Warning, "is set aside until it recovers")
    } else {
        (
            Severity::Critical,
            "may delay all clients, because it is not set aside, which needs three nodes in service and data format 7 (magpie ctl upgrade)",
        )
    };
    Some(Alarm {
        severity,
        node: Some(member.name.clone()),
        text: format!("{cause}, and {effect}: check {remedy}, and keep all other nodes in service"),
    })
}

fn is_symptom(text: &str) -> bool {
    text.starts_with(NOT_READY)
        || text == UNREACHABLE
        || text.ends_with(BEHIND)
        || relayed_member(text).is_some()
}
