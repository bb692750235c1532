//! The metrics of the node's process: its memory, disk, HTTP server and reloads.

crate::description::declare! {
    /// Disk space that this node can use before the limits on queued messages, history and sinks apply.
    DISK_NEEDED_BYTES: Gauge = "magpie_disk_needed_bytes";
    /// The free disk space below which this node refuses messages.
    // It grows with the store and the log.
    DISK_RESERVED_BYTES: Gauge = "magpie_disk_reserved_bytes";
    /// Capacity of the file system that has the data directory.
    DISK_SIZE_BYTES: Gauge = "magpie_disk_size_bytes";
    /// Times that the node found one of its files deleted or replaced by another program.
    FILES_DELETED_TOTAL: Counter = "magpie_files_deleted_total";
    /// Failed attempts to save a missing file.
    // It rises for as long as the file is missing.
    FILES_UNSAVED_TOTAL: Counter = "magpie_files_unsaved_total";
    /// Open HTTP connections.
    HTTP_CONNECTIONS: Gauge = "magpie_http_connections";
    /// HTTP connections closed and API requests refused because of http.max_connections.
    HTTP_REFUSED_TOTAL: Counter = "magpie_http_refused_total";
    /// Time until the response to an authorized API request begins. The route is a pattern, such as
    /// /users/{name}/chats.
    HTTP_REQUEST_DURATION_SECONDS: Histogram(method, route) = "magpie_http_request_duration_seconds";
    /// Duration of fsyncs of the log.
    LOG_FSYNC_SECONDS: Histogram = "magpie_log_fsync_seconds";
    /// Segment files of the log in use.
    LOG_SEGMENTS: Gauge = "magpie_log_segments";
    /// 1 for the current state of the free disk space: ok, soft (publishes are refused) or hard (the node is not ready).
    LOG_SPACE: Gauge(state) = "magpie_log_space";
    /// Bytes written to the log.
    LOG_WRITTEN_BYTES_TOTAL: Counter = "magpie_log_written_bytes_total", copied;
    /// Log lines that could not be written to standard error in time.
    LOGGING_LOST_TOTAL: Counter = "magpie_logging_lost_total";
    /// Measures against a shortage of memory, by action: defer, drop, refuse_connection, refuse_subscription, refuse_request, close or pause.
    MEMORY_ACTIONS_TOTAL: Counter(action) = "magpie_memory_actions_total";
    /// The memory that the node may use; see memory_max. Absent if that is off.
    MEMORY_LIMIT_BYTES: Gauge = "magpie_memory_limit_bytes";
    /// Free buffers that the node keeps for reuse.
    // They count as other memory in magpie_memory_used_bytes.
    MEMORY_POOL_BYTES: Gauge = "magpie_memory_pool_bytes";
    /// Requests refused because of memory_max, by ceiling: a partition's state, its index of queued
    /// messages, or the control group.
    MEMORY_REFUSALS_TOTAL: Counter(ceiling = ["state", "index", "control"]) = "magpie_memory_refusals_total";
    /// Memory that counts against the limit, by estimated part: state, messages, connections,
    /// kernel or other.
    // The sum is measured.
    MEMORY_USED_BYTES: Gauge(part) = "magpie_memory_used_bytes";
    /// 1 while the node accepts clients, as /readyz reports.
    READY: Gauge = "magpie_ready";
    /// 1 while the last reload of this setting's certificate, key or secret has failed.
    RELOAD_FAILED: Gauge(setting) = "magpie_reload_failed";
    /// Reloads of certificates, keys and secrets.
    RELOADS_TOTAL: Counter(setting, outcome) = "magpie_reloads_total";
    /// Size of the store, the file that holds this node's checkpoints.
    STORE_FILE_BYTES: Gauge = "magpie_store_file_bytes";
    /// Live data in the store; a rewrite reclaims the rest.
    STORE_LIVE_BYTES: Gauge = "magpie_store_live_bytes";
    /// Time spent on rewrites of the store.
    // It rises when a rewrite ends.
    STORE_REWRITE_SECONDS_TOTAL: Counter = "magpie_store_rewrite_seconds_total", copied;
    /// Failed rewrites of the store.
    STORE_REWRITES_FAILED_TOTAL: Counter = "magpie_store_rewrites_failed_total", copied;
    /// Completed rewrites of the store.
    STORE_REWRITES_TOTAL: Counter = "magpie_store_rewrites_total", copied;
    /// CPU time of the process.
    PROCESS_CPU_SECONDS_TOTAL: Counter = "process_cpu_seconds_total", copied;
    /// Open file descriptors of the process.
    PROCESS_OPEN_FDS: Gauge = "process_open_fds";
    /// Resident memory of the process.
    PROCESS_RESIDENT_MEMORY_BYTES: Gauge = "process_resident_memory_bytes";
}
