//! The descriptions of the metrics of sinks.

use metrics::{describe_counter, describe_gauge};

pub(super) fn describe() {
    describe_counter!(
        "magpie_sink_delivered_total",
        "Messages of the partitions that this node leads which a sink's receiver has accepted."
    );
    describe_counter!(
        "magpie_sink_dead_letters_total",
        "Messages of the partitions that this node leads which a sink's receiver has rejected for good."
    );
    describe_counter!(
        "magpie_sink_failures_total",
        "Attempts of this node to deliver to a sink that ended in a retry or a pause."
    );
    describe_counter!(
        "magpie_sink_skipped_total",
        "QoS 0 and direct messages that this node has accepted, which match a sink's filters but are not sent. A sink with qos0 skips no QoS 0 message."
    );
    describe_gauge!(
        "magpie_sink_lag_messages",
        "Messages in a sink's backlog. Only the control group's leader reports the gauges of sinks; other nodes report 0 or nothing."
    );
    describe_gauge!(
        "magpie_sink_lag_seconds",
        "Age of the oldest message in a sink's backlog."
    );
    describe_gauge!(
        "magpie_sink_backlog_bytes",
        "Size of one copy of a sink's backlog."
    );
    describe_gauge!(
        "magpie_sink_budget_bytes",
        "The size of its backlog above which a sink is suspended."
    );
    describe_gauge!(
        "magpie_sink_missed_messages",
        "Messages that a sink has not collected because it was suspended, since it was added."
    );
    describe_gauge!(
        "magpie_sink_paused",
        "1 while a sink is paused, or retries because its receiver refuses its address, login or permissions."
    );
    describe_gauge!(
        "magpie_sink_suspended",
        "1 while a sink is suspended because its backlog has exceeded the budget."
    );
}
