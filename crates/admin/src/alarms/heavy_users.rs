//! Adds the heaviest users to the alarms about shared limits.
//!
//! The node that gathers the alarms does this, after it has merged equal ones. It recognizes them
//! by their text, which is all that nodes of older releases send.

use magpie_cluster::Cluster;
use magpie_cluster::SharedResource::{self, Counted, QueuedBytes};
use magpie_state::partition::SharedLimit;

use super::Alarm;
use crate::api::top::{self, TopLimit};

const USERS_MAX: usize = 3;

/// The limits, as alarms name them.
const LIMITS: &[(&str, SharedResource)] = &[
    ("a rule's budget", Counted(SharedLimit::HistoryBytes)),
    ("keys_max", Counted(SharedLimit::Keys)),
    ("sessions_max", Counted(SharedLimit::Sessions)),
    ("memberships_max", Counted(SharedLimit::Memberships)),
    ("retained_max", Counted(SharedLimit::Retained)),
    ("retained_bytes_max", Counted(SharedLimit::RetainedBytes)),
    ("delayed_max", Counted(SharedLimit::Scheduled)),
    ("delayed_bytes_max", Counted(SharedLimit::ScheduledBytes)),
    ("message_hold_bytes", QueuedBytes),
];

/// Queries the nodes only if an alarm is about a shared limit.
pub(crate) async fn name_heavy_users(cluster: &Cluster, alarms: &mut [Alarm]) {
    let mut concerned = Vec::new();
    let mut resources = Vec::new();
    for alarm in alarms {
        if let Some(resource) = resource_of(&alarm.text) {
            concerned.push(alarm);
            resources.push(resource);
        }
    }
    if concerned.is_empty() {
        return;
    }
    let top = top::gather(cluster, &resources).await;
    for (alarm, limit) in concerned.into_iter().zip(top.limits) {
        if !limit.users.is_empty() {
            alarm.text = format!("{}. Heaviest users: {}", alarm.text, names(&limit));
        }
    }
}

fn resource_of(text: &str) -> Option<SharedResource> {
    let found = LIMITS.iter().find(|(name, _)| {
        text.contains(&format!(" {name} is reached"))
            || text.contains(&format!("share of cluster.{name},"))
    });
    found.map(|(_, resource)| *resource)
}

fn names(limit: &TopLimit) -> String {
    let unit = if limit.in_bytes { " bytes" } else { "" };
    let users = limit.users.iter().take(USERS_MAX).map(|it| {
        let name = match &it.user {
            Some(name) => format!("{name:?}"),
            None => "no user".to_owned(),
        };
        format!("{name} ({}{unit})", it.amount)
    });
    Vec::from_iter(users).join(", ")
}

#[cfg(test)]
mod tests {
    use super::resource_of;
    use crate::alarms::RISING;

    #[test]
    fn the_alarms_of_counters_are_recognized() {
        let resources = RISING.iter().filter_map(|it| resource_of(it.text));
        let names = Vec::from_iter(resources.map(super::SharedResource::name));
        assert_eq!(names, ["queued_bytes", "history_bytes", "sessions"]);
    }
}
