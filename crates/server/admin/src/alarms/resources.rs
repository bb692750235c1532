//! Finds the shared resource that an alarm is about.

use magpie_cluster::SharedResource::{self, Counted, QueuedBytes};
use magpie_state::partition::SharedLimit;

use super::{Alarm, Kind};

pub(crate) fn resource_of(alarm: &Alarm) -> Option<SharedResource> {
    match alarm.kind {
        Kind::MessagesLost => Some(QueuedBytes),
        Kind::HistoryOverBudget => Some(Counted(SharedLimit::HistoryBytes)),
        Kind::MessagesNotRetained => Some(Counted(SharedLimit::RetainedBytes)),
        Kind::SessionsRefused => Some(Counted(SharedLimit::Sessions)),
        Kind::LimitNearlyReached => limit_of(alarm.subject.as_deref()?).map(Counted),
        Kind::MemoryLow => match alarm.subject.as_deref()? {
            "sessions" => Some(Counted(SharedLimit::Sessions)),
            "memberships" => Some(Counted(SharedLimit::Memberships)),
            "retained" => Some(Counted(SharedLimit::RetainedBytes)),
            "scheduled" => Some(Counted(SharedLimit::ScheduledBytes)),
            "keys" => Some(Counted(SharedLimit::Keys)),
            "queued" => Some(QueuedBytes),
            _ => None,
        },
        _ => None,
    }
}

fn limit_of(setting: &str) -> Option<SharedLimit> {
    match setting {
        "cluster.keys_max" => Some(SharedLimit::Keys),
        "cluster.sessions_max" => Some(SharedLimit::Sessions),
        "cluster.memberships_max" => Some(SharedLimit::Memberships),
        "cluster.retained_max" => Some(SharedLimit::Retained),
        "cluster.retained_bytes_max" => Some(SharedLimit::RetainedBytes),
        "cluster.delayed_max" => Some(SharedLimit::Scheduled),
        "cluster.delayed_bytes_max" => Some(SharedLimit::ScheduledBytes),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use magpie_cluster::PartitionContents;

    use super::*;
    use crate::alarms::counters::RISING;

    #[test]
    fn the_alarms_of_counters_name_their_resources() {
        let alarms = RISING
            .iter()
            .map(|it| Alarm::about_cluster(it.kind.clone(), it.severity, ""));
        let resources = alarms.filter_map(|it| resource_of(&it));
        let names = Vec::from_iter(resources.map(SharedResource::name));
        assert_eq!(names, ["queued_bytes", "history_bytes", "sessions"]);
    }

    #[test]
    fn every_limit_of_a_partition_has_a_resource() {
        let contents = PartitionContents::of(&Default::default(), &Default::default(), 1);
        for (name, _) in contents.limits_used {
            assert!(limit_of(&format!("cluster.{name}")).is_some(), "{name}");
        }
    }
}
