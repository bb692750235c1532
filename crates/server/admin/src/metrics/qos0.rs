//! The descriptions of the metrics of the QoS 0 messages that history and sinks store.

use metrics::{counter, describe_counter, describe_gauge};

use super::count;

pub(super) fn describe() {
    count(
        "magpie_qos0_stored_total",
        "QoS 0 messages from this node's buffers that were committed for history and sinks.",
    );
    describe_counter!(
        "magpie_qos0_dropped_total",
        "QoS 0 messages that this node has delivered but not stored for history and sinks: overflow of the buffer, history_quota, disk_full, a partition that was unavailable, or a takeover of their client."
    );
    for reason in [
        "overflow",
        "history_quota",
        "disk_full",
        "unavailable",
        "takeover",
    ] {
        counter!("magpie_qos0_dropped_total", "reason" => reason).increment(0);
    }
    describe_gauge!(
        "magpie_qos0_buffer_bytes",
        "Size of the QoS 0 messages that wait on this node for a partition to store them; at most cluster.qos0_buffer_bytes."
    );
}
