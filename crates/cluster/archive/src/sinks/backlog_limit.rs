//! The control group's leader adds up each sink's backlog, suspends the sinks that exceed their budgets, and reports the gauges.
//! A sink collects again when its backlog is below half of the budget. The same holds for its dead letters.
//!
//! The budget is not divided among the partitions, because one topic may carry most of a sink's messages.

use std::time::Duration;

use magpie_metrics::{Gauge, Metric};
use magpie_state::control::ControlCommand;
use magpie_state::{SinkChange, Version};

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
    loop {
        magpie_task::tick(ROUND_EVERY).await;
        let previous = handle.last_round();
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
            if let Some((now, before)) = status.letters.zip(before.and_then(|it| it.letters)) {
                magpie_metrics::DEAD_LETTERS_MISSED_TOTAL
                    .increment(now.missed.saturating_sub(before.missed));
            }
            let changes = [
                limit_backlog(handle, status, before),
                limit_letters(handle, status),
            ];
            for change in changes.into_iter().flatten() {
                // If this fails, a later round repeats it.
                let _ = handle.control.propose(ControlCommand::Sinks(change)).await;
            }
        }
        handle.last_round.set(sinks);
    }
}

fn limit_backlog(
    handle: &Sinks,
    status: &SinkStatus,
    before: Option<&SinkStatus>,
) -> Option<SinkChange> {
    let SinkStatus {
        sink,
        backlog_bytes,
        ..
    } = status;
    let revision = sink.revision;
    let has_gaps = handle.control.allows(Version::DEAD_LETTERS);
    let now_ms = handle.partitions.clock.now_ms();
    if sink.is_suspended {
        if !has_gaps || !status.is_complete || *backlog_bytes >= sink.bytes_max / 2 {
            return None;
        }
        tracing::warn!(target: LOG, sink = sink.name, missed = status.missed, "a suspended sink collects again");
        return Some(SinkChange::Collect { revision, now_ms });
    }
    if *backlog_bytes <= sink.bytes_max || !has_grown(status, before) {
        return None;
    }
    tracing::error!(
    target: LOG,
    sink = sink.name,
    backlog_bytes,
    "a sink has exceeded its budget and is suspended; it misses new messages until its backlog has halved"
    );
    // A message has the time at which it was accepted, and may commit this much later.
    let on_its_way_ms = handle.partitions.config.publish_deadline.as_millis() as u64;
    let from_ms = has_gaps.then(|| now_ms.saturating_sub(on_its_way_ms));
    Some(SinkChange::Suspend { revision, from_ms })
}

fn limit_letters(handle: &Sinks, status: &SinkStatus) -> Option<SinkChange> {
    let sink = &status.sink;
    let budget = handle.dead_letter_budget(sink);
    let is_full = match status.letters {
        _ if budget == 0 => false,
        Some(letters) if sink.are_letters_full => letters.bytes >= budget / 2,
        Some(letters) => letters.bytes > budget,
        None => return None,
    };
    let id = sink.id;
    (is_full != sink.are_letters_full).then_some(SinkChange::SetLettersFull { id, is_full })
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
