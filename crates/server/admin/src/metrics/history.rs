//! Describes the metrics of message history.

use metrics::describe_gauge;

use super::count;

pub(super) fn describe() {
    describe_gauge!(
        "magpie_history_bytes",
        "Size of the history files of this node's replica of a partition, including the backlogs of sinks."
    );
    describe_gauge!(
        "magpie_history_files",
        "History files of this node's replica of a partition."
    );
    describe_gauge!(
        "magpie_history_holes",
        "Ranges of history that this node's replica of a partition lacks, because it is new or a file is damaged."
    );
    describe_gauge!(
        "magpie_history_lag_entries",
        "Applied log entries that this node's replica of a partition has not copied into history yet."
    );
    describe_gauge!(
        "magpie_history_repair_stalled_seconds",
        "Time for which this node's replica of a partition has failed to copy missing history from other replicas; 0 if it has not."
    );
    describe_gauge!(
        "magpie_history_open_files",
        "History files that this node has open; see history.open_files."
    );
    describe_gauge!(
        "magpie_history_index_bytes",
        "Memory for the indexes of history files on this node; see history.index_memory."
    );
    describe_gauge!(
        "magpie_history_awaited",
        "1 while a partition with a replica on this node awaits history from a backup."
    );
    count(
        "magpie_history_directory_updates_total",
        "Times that this node wrote or deleted a directory, which names the history files of each topic.",
    );
    count(
        "magpie_history_restored_bytes_total",
        "History that this node has received from magpie ctl restore-history.",
    );
    count(
        "magpie_history_repaired_bytes_total",
        "History that this node has copied from other replicas.",
    );
    count(
        "magpie_history_verified_bytes_total",
        "History that this node has read in the background to find damage.",
    );
    describe_gauge!(
        "magpie_history_verified_timestamp_seconds",
        "When this node last finished verifying all its history files, as Unix time; absent before the first time."
    );
    count(
        "magpie_history_damaged_files_total",
        "History files in which the background verification on this node has found damage.",
    );
    count(
        "magpie_history_losses_total",
        "Ranges of history that this node gave up because no replica has an intact copy.",
    );
    count(
        "magpie_history_budget_drops_total",
        "Times that a partition that this node leads dropped history within its retention period, because the rule's budget was reached.",
    );
    count(
        "magpie_history_write_errors_total",
        "Failed attempts to write, merge or delete history files.",
    );
}
