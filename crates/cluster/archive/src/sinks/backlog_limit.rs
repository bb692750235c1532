//! The control group's leader adds up each sink's backlog, suspends the sinks that exceed their budgets, and reports the gauges.
//!
//! The budget is not divided among the partitions, because one topic may carry most of a sink's messages.

use std::time::Duration;

use magpie_metrics::{Gauge, Metric};
use magpie_state::SinkChange;
use magpie_state::control::ControlCommand;

use super::Sinks;
use super::status::{self, SinkStatus};

const LOG: &str = "magpie_cluster::sinks::budget";

const ROUND_EVERY: Duration = Duration::from_secs(1);

const GAUGES: [&Metric<Gauge, 1>; 9] = [
    &magpie_metrics::SINK_LAG_MESSAGES,
    &magpie_metrics::SINK_LAG_SECONDS,
    &magpie_metrics::SINK_BACKLOG_BYTES,
    &magpie_metrics::SINK_BUDGET_BYTES,
    &magpie_metrics::SINK_MISSED_MESSAGES,
    &magpie_metrics::SINK_FILTERED_MESSAGES,
    &magpie_metrics::SINK_EXPIRED_MESSAGES,
    &magpie_metrics::SINK_PAUSED,
    &magpie_metrics::SINK_SUSPENDED,
];

pub(super) async fn watch(handle: &Sinks) {
    let mut previous: Vec<SinkStatus> = Vec::new();
    loop {
        magpie_task::tick(ROUND_EVERY).await;
        let sinks = match handle
            .partitions
            .groups
            .control()
            .is_some_and(|it| it.is_leader())
        {
            true => status::collect(handle).await,
            false => Vec::new(),
        };
        for name in previous.iter().map(|it| &it.sink.name) {
            if sinks.iter().all(|it| it.sink.name != *name) {
                set_gauges(name, [0; 9]);
            }
        }
        for status in &sinks {
            let sink = &status.sink;
            set_gauges(&sink.name, gauges_of(status));
            let before = previous.iter().find(|it| it.sink.id == sink.id);
            if !sink.is_suspended
                && status.backlog_bytes > sink.bytes_max
                && has_grown(status, before)
            {
                tracing::error!(
                    target: LOG,
                    sink = sink.name,
                    backlog_bytes = status.backlog_bytes,
                    "a sink has exceeded its budget and is suspended; it misses new messages until magpie ctl sink resume"
                );
                let revision = sink.revision;
                let command = ControlCommand::Sinks(SinkChange::Suspend { revision });
                // If this fails, further growth repeats it.
                let _ = handle.control.propose(command).await;
            }
        }
        previous = sinks;
    }
}

/// Only growth suspends, so that a resumed sink can work off a backlog that is over its budget. A new leader's first round is no evidence of
/// growth, and neither is a partition that reports again.
fn has_grown(now: &SinkStatus, before: Option<&SinkStatus>) -> bool {
    let was_never_resumed = now.sink.revision == now.sink.id;
    was_never_resumed
        || before.is_some_and(|before| {
            now.lag_messages > before.lag_messages
                && now.complete_partitions <= before.complete_partitions
        })
}

/// The values of [`GAUGES`].
fn gauges_of(status: &SinkStatus) -> [u64; 9] {
    [
        status.lag_messages,
        status.lag_ms / 1000,
        status.backlog_bytes,
        status.sink.bytes_max,
        status.missed,
        status.omissions.filtered,
        status.omissions.expired,
        (status.sink.pause.is_some() || status.is_refused).into(),
        status.sink.is_suspended.into(),
    ]
}

fn set_gauges(sink: &str, values: [u64; 9]) {
    for (gauge, value) in GAUGES.into_iter().zip(values) {
        gauge.with(sink.to_owned()).set(value as f64);
    }
}
