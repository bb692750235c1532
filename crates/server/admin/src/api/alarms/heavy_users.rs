//! Adds the heaviest users to the alarms about shared limits, after equal alarms are merged.

use magpie_cluster::Cluster;

use crate::alarms::{Alarm, resource_of};
use crate::api::top::{self, TopLimit};

const USERS_MAX: usize = 3;

/// Queries the nodes only if an alarm is about a shared limit.
pub(super) async fn name_heavy_users(cluster: &Cluster, alarms: &mut [Alarm]) {
    let mut concerned = Vec::new();
    let mut resources = Vec::new();
    for alarm in alarms {
        if let Some(resource) = resource_of(alarm) {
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
