//! Describes the metrics of the ceiling for replicated state.

use metrics::{counter, describe_counter, describe_gauge};

pub(super) fn describe() {
    describe_counter!(
        "magpie_memory_refusals_total",
        "Requests of this node's clients that were refused because of memory_max: by a partition's state (state), by its index of queued messages (index), or by the control group (control)."
    );
    for ceiling in ["state", "index", "control"] {
        counter!("magpie_memory_refusals_total", "ceiling" => ceiling).increment(0);
    }
    describe_gauge!(
        "magpie_control_memory_bytes",
        "Estimated memory of the routes, users, ACL rules and bans on this node."
    );
}

/// These gauges are in the recorder of the status, which does not share descriptions with the global one.
pub(super) fn describe_replicas() {
    describe_gauge!(
        "magpie_replica_memory_bytes",
        "Estimated memory of this node's replica of a partition, by part."
    );
    describe_gauge!(
        "magpie_replica_memory_share_bytes",
        "The memory that each replica of a partition may use. It is absent if there is no limit."
    );
    describe_gauge!(
        "magpie_replica_memory_used_ratio",
        "The used part of that share. The partition refuses growth at about 1."
    );
}
