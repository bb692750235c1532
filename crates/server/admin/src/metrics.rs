//! The Prometheus metrics: the recorder for all crates, plus the cluster's status and the process's resource usage at the time of a scrape.

use magpie_broker::Latencies;
use magpie_cluster::{Cluster, Readiness};
use metrics::{counter, describe_counter, describe_gauge};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};

mod ceiling;
mod histogram;
mod history;
pub(crate) mod latency;
pub(crate) mod memory;
mod process;
mod publish_check;
mod qos0;
pub(crate) mod resources;
mod sinks;
mod status;

/// Bounds of histogram buckets, for durations in seconds: from a write to a good disk to a wait that ends in a timeout.
const SECONDS: [f64; 16] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 10.0,
];

/// Everything else that has a distribution: counts and bytes, in powers of four.
const COUNTS: [f64; 10] = [
    1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16384.0, 65536.0, 262_144.0,
];

/// Why metrics cannot be collected.
#[derive(Debug, thiserror::Error)]
#[error("metrics cannot be collected: {0}")]
pub struct MetricsError(#[from] BuildError);

/// The recorder of this process.
#[derive(Clone)]
pub struct Metrics(PrometheusHandle);

impl Metrics {
    /// Becomes the recorder of the process. Must come before anything counts.
    ///
    /// # Errors
    /// If there is a recorder already.
    pub fn install() -> Result<Self, MetricsError> {
        let handle = PrometheusBuilder::new()
            .set_buckets(&COUNTS)?
            .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS)?
            .install_recorder()?;
        describe();
        Ok(Self(handle))
    }

    /// The metrics that the crates record, in the text format of Prometheus.
    pub(crate) fn render(&self) -> String {
        self.0.render()
    }

    /// The body of `/metrics`.
    pub(crate) fn scrape(
        &self,
        readiness: &Readiness,
        cluster: Option<&Cluster>,
        latencies: &Latencies,
    ) -> String {
        self.render()
            + &status::text(readiness, cluster)
            + &latency::text(latencies)
            + &process::text()
    }

    /// Condenses the histograms.
    pub(crate) fn run_upkeep(&self) {
        self.0.run_upkeep();
    }

    /// For tests: not installed, so it records nothing.
    #[cfg(test)]
    pub(crate) fn unused() -> Self {
        Self(PrometheusBuilder::new().build_recorder().handle())
    }
}

/// Describes the metrics of the crates that do not describe their own. `docs/reference/metrics.md` is generated from the descriptions.
///
/// Counters without labels start here at 0, because an alert on an increase misses a series that begins with its first event. Those with labels are
/// started where they are counted.
fn describe() {
    describe_access();
    describe_sessions();
    describe_memberships();
    describe_messages();
    describe_erasures();
    describe_push();
    sinks::describe();
    publish_check::describe();
    history::describe();
    qos0::describe();
    memory::describe();
    ceiling::describe();
    count(
        "magpie_logging_lost_total",
        "Log lines that were dropped because standard error was too slow or could not be written.",
    );
    count(
        "magpie_set_aside_total",
        "Slow nodes that this node has set aside as the leader of the control group.",
    );
}

fn count(name: &'static str, description: &'static str) {
    describe_counter!(name, description);
    counter!(name).increment(0);
}

fn describe_access() {
    describe_counter!(
        "magpie_access_refused_total",
        "Refusals by this node: of a connection, publish, subscription, will, continued connection (stay) or API request."
    );
    describe_counter!(
        "magpie_auth_password_checks_total",
        "Passwords checked: by the slow hash, or by the cache of verified passwords."
    );
    for by in ["hash", "cache"] {
        counter!("magpie_auth_password_checks_total", "by" => by).increment(0);
    }
    describe_gauge!(
        "magpie_auth_password_cache_entries",
        "Users whose password is verified, by this node or by one that shares its cache."
    );
    count(
        "magpie_auth_http_errors_total",
        "Clients refused because the HTTP authenticator did not respond.",
    );
    count(
        "magpie_auth_jwks_errors_total",
        "Failed reloads of the JWKS; the previous keys stay in use.",
    );
    count(
        "magpie_audit_lost_total",
        "Audit log lines that were dropped because the file was too slow or could not be written.",
    );
    describe_counter!(
        "magpie_connects_refused_total",
        "CONNECT packets refused, by reason code."
    );
    count(
        "magpie_http_refused_total",
        "HTTP connections closed and API requests refused because of http.max_connections.",
    );
    count(
        "magpie_backups_failed_total",
        "Backups that this node began and could not send completely.",
    );
    describe_gauge!("magpie_http_connections", "Open HTTP connections.");
}

fn describe_erasures() {
    count(
        "magpie_amendments_total",
        "Edits and deletes that this node has checked against their originals, by the result: verified, refused, gone (a delete of a message that does not exist), or failed to read.",
    );
    count(
        "magpie_erasures_total",
        "Erasures of a message, a topic or a sender that were requested on this node.",
    );
    describe_gauge!(
        "magpie_erasures_pending",
        "Erasures whose messages may still be on a disk, in a partition that this node leads."
    );
    describe_gauge!(
        "magpie_erasure_overdue_seconds",
        "How long the oldest pending erasure has exceeded its deadline, in a partition that this node leads."
    );
    describe_gauge!(
        "magpie_erasure_record_bytes",
        "Size of the record of completed erasures in a partition that this node leads."
    );
    describe_gauge!(
        "magpie_erasure_record_unsaved_percent",
        "Share of that record's limit which the erasures since the last backup need. Near 100, the next backup must be a full one."
    );
    count(
        "magpie_erasure_scrubs_total",
        "Times that this node cleared its disk of erased messages.",
    );
    count(
        "magpie_erasure_old_passes_total",
        "Times that a replica on this node removed erased topics and users from its old history.",
    );
    count(
        "magpie_erasure_scrub_failures_total",
        "Failed attempts of this node to clear its disk of erased messages, most likely for lack of space.",
    );
}

fn describe_memberships() {
    count(
        "magpie_partition_reads_total",
        "Linearizable reads of a partition that this node has begun, for example for a connect, a chat list or a member list.",
    );
    count(
        "magpie_partition_read_fallbacks_total",
        "Linearizable reads that needed the leader's heartbeats, as during an election, a move of replicas or an upgrade.",
    );
    count(
        "magpie_partition_calls_total",
        "Calls with which this node has queried partitions on other nodes. One call may carry many queries.",
    );
    describe_gauge!(
        "magpie_memberships",
        "Group memberships in a partition that this node leads."
    );
    describe_gauge!(
        "magpie_groups_exposed",
        "1 if clients must log in and this node has memberships, but no ACL rule keeps other users out of the groups."
    );
    describe_gauge!(
        "magpie_membership_users_unconfirmed",
        "Users whose changed memberships are not in effect on all nodes yet, in a partition that this node leads."
    );
    count(
        "magpie_membership_changes_total",
        "Group memberships that were added, changed or removed through this node.",
    );
    count(
        "magpie_memberships_refused_total",
        "Group memberships refused because of cluster.memberships_max, cluster.user_memberships_max or memory_max.",
    );
    count(
        "magpie_membership_requests_unconfirmed_total",
        "Requests to change memberships that got status 503, because a node or a partition did not confirm them in time.",
    );
}

fn describe_sessions() {
    count(
        "magpie_session_messages_denied_total",
        "Queued messages dropped because their client connected without permission for them.",
    );
    count(
        "magpie_sessions_refused_total",
        "CONNECT packets refused because of cluster.sessions_max.",
    );
    count(
        "magpie_user_sessions_refused_total",
        "CONNECT packets refused because of cluster.user_sessions_max.",
    );
    count(
        "magpie_sessions_cut_total",
        "Times that a session's queue exceeded session_bytes_max and its oldest messages were dropped.",
    );
    count(
        "magpie_session_messages_discarded_total",
        "Queued messages that clients of this node discarded by connecting with Clean Start.",
    );
    count(
        "magpie_session_queues_discarded_total",
        "Clean Starts that discarded queued messages, or a queue that could not be counted in time.",
    );
    count(
        "magpie_session_messages_lost_total",
        "Queued messages dropped by cluster.session_bytes_max, counted for each session that lost them.",
    );
    count(
        "magpie_session_progress_total",
        "Reports of the delivery progress of this node's sessions to their partitions.",
    );
    describe_counter!(
        "magpie_takeovers_total",
        "Session takeovers on this node. The old connection passed on its state (handed_over), was known to be gone (confirmed), or neither (fenced)."
    );
    count(
        "magpie_client_id_conflicts_total",
        "Connections that were taken over at least the fifth time in a row on this node, with at most two minutes in between: several devices use one client id.",
    );
    count(
        "magpie_connection_events_dropped_total",
        "Connection events that were dropped because too many were waiting in their partition.",
    );
    count(
        "magpie_wills_denied_total",
        "Wills that were dropped when they were due, because their clients had lost the permission.",
    );
    count(
        "magpie_wills_late_total",
        "Clients that were accepted before the will of their previous connection was committed, because the partition of its topic was unavailable.",
    );
    count(
        "magpie_will_waits_failed_total",
        "Batches of wills that a node did not confirm, because it was unreachable or slower than cluster.will_wait. The clients' next QoS 0 messages may have overtaken them there.",
    );
    count(
        "magpie_routes_refused_total",
        "Topic filters of this node that were refused because the cluster's routing table is full.",
    );
}

fn describe_push() {
    count(
        "magpie_push_events_total",
        "Push events published for the partitions that this node leads.",
    );
    count(
        "magpie_push_withdrawals_total",
        "Events that withdraw a deleted message, for the partitions that this node leads.",
    );
    count(
        "magpie_push_notifications_total",
        "Clients named in those push events, counted once per event.",
    );
    count(
        "magpie_push_mentions_dropped_total",
        "Mentions that push events ignore, because their sender has mentioned 10,000 other users in the same chat and round.",
    );
    describe_gauge!(
        "magpie_push_lag_seconds",
        "Age of the oldest message whose push events are being composed, in a partition that this node leads; 0 between rounds."
    );
}

fn describe_messages() {
    describe_counter!(
        "magpie_publishes_refused_total",
        "Publishes refused because the disk is nearly full (disk_full), or because of a limit on retained messages or idempotency keys (retained), pending deletes (deletes), scheduled messages (delayed), a user's history (history_quota) or replicated state (memory)."
    );
    describe_gauge!(
        "magpie_delayed_messages",
        "Scheduled messages of a partition that this node leads."
    );
    describe_gauge!(
        "magpie_delayed_bytes",
        "Size of the scheduled messages of a partition that this node leads."
    );
    describe_counter!(
        "magpie_delayed_due_total",
        "Scheduled messages that became due in a partition that this node led: published, or denied because the publisher was banned, deleted or no longer allowed."
    );
    describe_counter!(
        "magpie_messages_lost_total",
        "Queued messages dropped from a partition that this node leads, by the limit that was reached: room (message_hold_bytes), age or bytes; or damage, if no replica had an intact copy."
    );
    describe_counter!(
        "magpie_messages_lost_untold_total",
        "The part of magpie_messages_lost_total that was not added to the lost messages of the affected sessions."
    );
    describe_counter!(
        "magpie_replicas_rolled_back_total",
        "Replicas of this node that had lost log entries which they had acknowledged."
    );
    describe_counter!(
        "magpie_messages_repaired_total",
        "Queued messages that were damaged on this node, and were replaced by an intact copy."
    );
    describe_gauge!(
        "magpie_payload_file_bytes",
        "Size of the payload files of this node's replica of a partition, including deleted messages."
    );
    describe_gauge!(
        "magpie_payload_files_damaged",
        "Payload files of this node's replica of a partition that have messages which are waiting for repair."
    );
    describe_gauge!(
        "magpie_membership_file_bytes",
        "Size of this node's files of memberships, including outdated records."
    );
    count(
        "magpie_membership_file_rewrites_total",
        "Files of memberships that were written again: for compaction, an erasure, a repair or the conversion.",
    );
    describe_gauge!(
        "magpie_membership_conversion_steps",
        "Steps that remain until this node's memberships have moved from the store to files."
    );
    count(
        "magpie_files_deleted_total",
        "Times that the node found one of its files deleted or replaced by another program.",
    );
    count(
        "magpie_files_unsaved_total",
        "Failed attempts to save a missing file. It rises for as long as the file is missing.",
    );
    describe_gauge!(
        "magpie_disk_size_bytes",
        "Capacity of the file system that has the data directory."
    );
    describe_gauge!(
        "magpie_disk_needed_bytes",
        "Disk space that this node can use before the limits on queued messages, history and sinks apply."
    );
    describe_gauge!(
        "magpie_messages_young",
        "Messages in the log of a partition that this node leads."
    );
    describe_gauge!(
        "magpie_messages_kept",
        "Queued messages that have moved from the log to payload files, in a partition that this node leads."
    );
    describe_gauge!(
        "magpie_messages_kept_bytes",
        "Size of the messages in magpie_messages_kept."
    );
    describe_gauge!(
        "magpie_messages_index_bytes",
        "Memory of the topic index of a partition that this node leads."
    );
    count(
        "magpie_retained_waits_failed_total",
        "Waits for pending retained messages that were abandoned because a node, link or partition was slow or failed.",
    );
    describe_gauge!(
        "magpie_share_open_messages",
        "Messages dispatched to members of shared subscriptions and not yet acknowledged, in a partition that this node leads."
    );
    describe_gauge!(
        "magpie_share_pending_messages",
        "Messages ready to be dispatched to members of shared subscriptions, in a partition that this node leads."
    );
    count(
        "magpie_share_redelivered_total",
        "Messages that a member of a shared subscription did not acknowledge, and that were redelivered to another.",
    );
}
