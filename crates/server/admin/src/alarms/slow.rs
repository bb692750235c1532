//! The alarm for a node that is slow or keeps crashing, which replaces the alarms about its symptoms.
//!
//! Only the node that gathers the alarms raises it, because nodes may disagree about the cause.

use magpie_cluster::MemberStatus;
use magpie_state::control::Slowness;

use super::{Alarm, Kind, Severity};
use crate::peer_query::Gathered;

/// Returns the alarm for a member that is slow, and removes its symptoms from `gathered`.
pub(crate) fn of_slow_node(
    member: &MemberStatus,
    gathered: &mut Gathered<Vec<Alarm>>,
) -> Option<Alarm> {
    let (cause, remedy) = match member.slowness {
        Some(Slowness::Disk) => ("has a slow or hung disk", "its volume and I/O limits"),
        Some(Slowness::Network) => ("has a slow network", "its links to the other nodes"),
        Some(Slowness::Cpu) => ("gets too little CPU", "its cpu limit and its host's load"),
        Some(Slowness::Crashes) => ("keeps crashing", "its log and its memory limit"),
        None if member.set_aside => ("is slow", "magpie ctl nodes on another node"),
        None => return None,
    };
    gathered.missing.retain(|it| it.node != member.name);
    for (reporter, alarms) in &mut gathered.answers {
        // To a node with bad links, the other nodes and the leaders seem to be missing.
        let is_reliable = !member.set_aside || *reporter != member.name;
        alarms.retain(|alarm| {
            if alarm.node.as_ref() == Some(&member.name) {
                !is_symptom(&alarm.kind)
            } else {
                let is_its_link =
                    alarm.kind == Kind::LinkRelayed && alarm.subject.as_ref() == Some(&member.name);
                is_reliable && !is_its_link
            }
        });
    }
    let is_crashing = member.slowness == Some(Slowness::Crashes);
    let (severity, effect) = if member.set_aside {
        (Severity::Warning, "is set aside until it recovers")
    } else if is_crashing {
        (
            Severity::Critical,
            "interrupts its clients each time, because it is not set aside, which needs three replicas and all other nodes",
        )
    } else {
        (
            Severity::Critical,
            "may delay all clients, because it is not set aside, which needs three nodes in service",
        )
    };
    let text =
        format!("{cause}, and {effect}: check {remedy}, and keep all other nodes in service");
    let kind = if is_crashing {
        Kind::CrashLoop
    } else {
        Kind::NodeSlow
    };
    Some(Alarm::about_node(&member.name, kind, severity, text))
}

const fn is_symptom(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::NodeNotReady | Kind::NodeUnreachable | Kind::NodeBehind | Kind::LinkRelayed
    )
}
