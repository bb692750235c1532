//! Finds the shared resource that an alarm is about.
//!
//! It goes by the text, which is all that nodes of older releases send.

use magpie_cluster::SharedResource::{self, Counted, QueuedBytes};
use magpie_state::partition::SharedLimit;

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

pub(crate) fn resource_of(text: &str) -> Option<SharedResource> {
    let found = LIMITS.iter().find(|(name, _)| {
        text.contains(&format!(" {name} is reached"))
            || text.contains(&format!("share of cluster.{name},"))
    });
    found.map(|(_, resource)| *resource)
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
