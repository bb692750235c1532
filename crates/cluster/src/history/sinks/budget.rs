//! The control group's leader adds up each sink's backlog, suspends the sinks that exceed their budgets, and reports the gauges.
//!
//! The budget is not divided among the partitions, because one topic may carry most of a sink's messages.

use std::collections::HashMap;
use std::time::Duration;

use magpie_state::SinkChange;
use magpie_state::control::ControlCommand;

use super::status::{self, SinkStatus};
use crate::membership::Membership;
use crate::partitions::groups::Groups;

const ROUND_EVERY: Duration = Duration::from_secs(1);

const GAUGES: [&str; 7] = [
    "magpie_sink_lag_messages",
    "magpie_sink_lag_seconds",
    "magpie_sink_backlog_bytes",
    "magpie_sink_budget_bytes",
    "magpie_sink_missed_messages",
    "magpie_sink_paused",
    "magpie_sink_suspended",
];

pub(super) async fn watch(groups: &Groups, membership: &Membership) {
    // The name of each sink, and the number of messages in its backlog in the previous round.
    let mut previous: HashMap<u64, (String, u64)> = HashMap::new();
    loop {
        magpie_task::tick(ROUND_EVERY).await;
        let sinks = match groups.control().is_some_and(|it| it.is_leader()) {
            true => status::collect(membership).await,
            false => Vec::new(),
        };
        let before = std::mem::take(&mut previous);
        for (name, _) in before.values() {
            if sinks.iter().all(|it| it.sink.name != *name) {
                set_gauges(name, [0; 7]);
            }
        }
        for status in sinks {
            set_gauges(&status.sink.name, gauges_of(&status));
            let lag_before = before.get(&status.sink.id).map_or(0, |(_, lag)| *lag);
            // Only growth suspends, so that a resumed sink can work off a backlog that is over its budget.
            let SinkStatus {
                sink,
                backlog_bytes,
                lag_messages,
                ..
            } = status;
            if !sink.is_suspended && backlog_bytes > sink.bytes_max && lag_messages > lag_before {
                tracing::error!(
                    sink = sink.name,
                    backlog_bytes,
                    "a sink has exceeded its budget and is suspended; it misses new messages until magpie ctl sink resume"
                );
                let revision = sink.revision;
                let command = ControlCommand::Sinks(SinkChange::Suspend { revision });
                // If this fails, further growth repeats it.
                let _ = membership.propose(command).await;
            }
            previous.insert(sink.id, (sink.name, lag_messages));
        }
    }
}

/// The values of [`GAUGES`].
fn gauges_of(status: &SinkStatus) -> [u64; 7] {
    [
        status.lag_messages,
        status.lag_ms / 1000,
        status.backlog_bytes,
        status.sink.bytes_max,
        status.missed,
        status.sink.pause.is_some().into(),
        status.sink.is_suspended.into(),
    ]
}

fn set_gauges(sink: &str, values: [u64; 7]) {
    for (name, value) in GAUGES.into_iter().zip(values) {
        metrics::gauge!(name, "sink" => sink.to_owned()).set(value as f64);
    }
}
