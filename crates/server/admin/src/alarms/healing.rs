//! Alarms about members that are down, and about replicas that fit nowhere. Their texts have no
//! figure that changes with time, so that the alarms of all nodes are equal and shown once.

use magpie_cluster::{Healing, MemberStatus, Obstacle, Rebuild, Status};

use super::nodes::list;
use super::{Alarm, Kind, Severity};

/// The alarm for a member that is down. `are_all_led` says whether all groups have a leader.
pub(super) fn of_down_member(
    member: &MemberStatus,
    status: &Status,
    healing: &Healing,
    are_all_led: bool,
) -> Alarm {
    let down = healing
        .down
        .iter()
        .find(|it| it.node.to_string() == member.id);
    let rebuild = down.map(|it| &it.rebuild);
    let alarm =
        |severity, text: &str| Alarm::about_node(&member.name, Kind::NodeDown, severity, text);
    let remedy = "start it again, or remove it if it will never return";
    if matches!(rebuild, Some(Rebuild::Emptied)) {
        let text = format!("is down, and has no replicas left: {remedy}");
        return alarm(Severity::Warning, &text);
    }
    if !are_all_led {
        return alarm(Severity::Critical, "is down: start it again");
    }
    let risk = match rebuild {
        _ if has_margin(status) => "",
        None | Some(Rebuild::NoSpareNode) => ", and one more failure may stop the cluster",
        Some(_) => ", and one more failure may stop a part of the cluster",
    };
    let outlook = match rebuild {
        Some(Rebuild::StartsIn(_) | Rebuild::Running) => {
            ". Other nodes rebuild its replicas after cluster.rebuild_after; magpie ctl status shows the progress"
        }
        Some(Rebuild::Standby) => ". The replicas of a standby are rebuilt only after its removal",
        Some(Rebuild::TooManyDown) => {
            ". Its replicas are not rebuilt while over a third of the nodes are down"
        }
        Some(Rebuild::NoRoom(_)) => {
            ". No other node can take its replicas; magpie ctl status says why"
        }
        _ => "",
    };
    alarm(
        Severity::Critical,
        &format!("is down{risk}: {remedy}{outlook}"),
    )
}

/// An alarm for each obstacle that keeps replicas from being placed.
pub(super) fn of_unplaced(status: &Status, healing: &Healing) -> Vec<Alarm> {
    let severity = if has_margin(status) {
        Severity::Warning
    } else {
        Severity::Critical
    };
    let alarm = |obstacle: Obstacle| {
        let unplaced = healing.unplaced.iter().filter(|it| it.obstacle == obstacle);
        let subject = match &Vec::from_iter(unplaced.map(|it| it.partition.0))[..] {
            [] => return None,
            [one] => format!("A replica of partition {one} fits"),
            several => format!("Replicas of partitions {} fit", list(several)),
        };
        let text = format!(
            "{subject} nowhere, because {obstacle}: {}",
            obstacle.remedy()
        );
        let alarm = Alarm::about_cluster(Kind::ReplicasUnplaced, severity, text);
        Some(alarm.with_subject(lacking(obstacle)))
    };
    let obstacles = [
        Obstacle::NoNode,
        Obstacle::Zone,
        Obstacle::Memory,
        Obstacle::Disk,
    ];
    obstacles.into_iter().filter_map(alarm).collect()
}

/// The name of an obstacle in the API.
pub(crate) const fn lacking(obstacle: Obstacle) -> &'static str {
    match obstacle {
        Obstacle::NoNode => "node",
        Obstacle::Zone => "zone",
        Obstacle::Memory => "memory",
        Obstacle::Disk => "disk",
    }
}

fn has_margin(status: &Status) -> bool {
    status.margin.as_ref().is_some_and(|it| it.failures > 0)
}
