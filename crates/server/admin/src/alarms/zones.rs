//! Alarms about zones. Every node raises them with the same text.

use magpie_cluster::{Status, ZoneStatus};

use super::{Alarm, Kind, NAMED_MAX, Severity};

/// An alarm for each zone whose loss would stop a group, and for each node that lacks a zone while others have one.
pub(super) fn of_zones(status: &Status) -> Vec<Alarm> {
    let risks = status.zones.iter().filter_map(risk);
    let mut alarms: Vec<Alarm> = risks
        .map(|text| Alarm::about_cluster(Kind::ZoneCritical, Severity::Warning, text))
        .collect();
    if !status.zones.is_empty() {
        let text = "has no zone, so its replicas may share a zone with others unnoticed: restart it with --zone";
        let unzoned = status.members.iter().filter(|member| member.zone.is_none());
        alarms.extend(unzoned.map(|member| {
            Alarm::about_node(&member.name, Kind::ZoneMissing, Severity::Warning, text)
        }));
    }
    alarms
}

fn risk(zone: &ZoneStatus) -> Option<String> {
    let numbers = zone.stops_partitions.iter().take(NAMED_MAX);
    let numbers = numbers.map(u16::to_string).collect::<Vec<_>>().join(", ");
    let partitions = match zone.stops_partitions.len() {
        0 => None,
        1 => Some(format!("partition {numbers}")),
        2..=NAMED_MAX => Some(format!("partitions {numbers}")),
        count => Some(format!("{count} partitions")),
    };
    let control = zone.stops_control.then(|| "the control group".to_owned());
    let stopped: Vec<String> = control.into_iter().chain(partitions).collect();
    let remedy = "unless replicas are still moving, run nodes in at least three zones, with a replication factor of at least 3";
    (!stopped.is_empty()).then(|| {
        let (name, stopped) = (&zone.name, stopped.join(" and "));
        format!("The loss of zone {name} would stop {stopped}: {remedy}")
    })
}
