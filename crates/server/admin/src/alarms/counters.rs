//! The counters that should not rise. One table gives their alarms, and their Prometheus rules in
//! `deploy/monitoring/alerts.yml`.
//!
//! After a change of the table, run `MAGPIE_WRITE_DOCS=1 cargo test -p magpie-admin alerts`.

use magpie_metrics as metrics;

use super::Kind;
use super::Severity::{self, Critical, Warning};

/// A counter that should not rise.
pub(super) struct Rising {
    pub(super) kind: Kind,
    pub(super) severity: Severity,
    pub(super) counter: &'static str,
    /// The name and value of the label that selects its series; `None` selects all.
    pub(super) label: Option<(&'static str, &'static str)>,
    /// The text of the alarm, phrased to follow the increase of the last ten minutes.
    pub(super) text: &'static str,
    /// The expression and the summary of its Prometheus rule, which is named after the kind.
    alert: Option<(&'static str, &'static str)>,
    /// The rule's `for`.
    alert_delay: Option<&'static str>,
}

const fn rising(
    kind: Kind,
    severity: Severity,
    counter: &'static str,
    text: &'static str,
) -> Rising {
    Rising {
        kind,
        severity,
        counter,
        label: None,
        text,
        alert: None,
        alert_delay: None,
    }
}

impl Rising {
    const fn with_label(mut self, name: &'static str, value: &'static str) -> Self {
        self.label = Some((name, value));
        self
    }

    /// In `expression`, `$counter` stands for the counter, and `$series` for the counter with its label.
    const fn with_alert(mut self, expression: &'static str, summary: &'static str) -> Self {
        self.alert = Some((expression, summary));
        self
    }

    const fn after(mut self, delay: &'static str) -> Self {
        self.alert_delay = Some(delay);
        self
    }
}

pub(super) static RISING: &[Rising] = &[
    rising(
        Kind::PublishCheckFailing,
        Critical,
        metrics::PUBLISH_CHECKS_TOTAL.name(),
        "messages got no valid answer from the service of publish_check, and were treated as on_failure says: the node's log has the cause",
    )
    .with_label("result", "failed")
    .with_alert(
        "increase($series[5m]) > 0",
        "The service of publish_check gives {{ $labels.instance }} no valid answer for some messages. The node's log has the cause",
    ),
    rising(
        Kind::MessagesLost,
        Critical,
        metrics::MESSAGES_LOST_TOTAL.name(),
        "queued messages were dropped because message_hold_bytes is reached: raise it, or delete abandoned sessions",
    )
    .with_label("limit", "room")
    .with_alert(
        "sum by (job, partition) (increase($series[10m])) > 0\n\
         or sum by (job, partition) ($series unless $counter offset 10m) > 0",
        "Partition {{ $labels.partition }} dropped queued messages. Raise cluster.message_hold_bytes",
    ),
    rising(
        Kind::MessagesDamaged,
        Critical,
        metrics::MESSAGES_LOST_TOTAL.name(),
        "queued messages were lost because no replica has an intact copy: the nodes' logs name the files; check the disks",
    )
    .with_label("limit", "damage")
    .with_alert(
        "sum by (job, partition) (increase($series[1h])) > 0\n\
         or sum by (job, partition) ($series unless $counter offset 10m) > 0",
        "Partition {{ $labels.partition }} lost queued messages: no replica had an intact copy. Check the disks",
    ),
    rising(
        Kind::MessagesRepaired,
        Warning,
        metrics::MESSAGES_REPAIRED_TOTAL.name(),
        "queued messages were damaged or missing, and have been recovered: the node's log names the files; check its disk",
    ),
    rising(
        Kind::ReplicaRolledBack,
        Critical,
        metrics::REPLICAS_ROLLED_BACK_TOTAL.name(),
        "replicas were rolled back, and copy what they had acknowledged from their leaders: stop no node until magpie health --synced passes here, and find out whether a volume snapshot was restored or the disk ignores fsync",
    )
    // The counter rises before the first scrape, which increase() would miss.
    .with_alert(
        "$series > 0 unless $series offset 1h == $series",
        "{{ $labels.instance }} had lost acknowledged writes, and copies them again. Find out whether a volume snapshot was restored, or its disk ignores fsync",
    ),
    rising(
        Kind::HistoryLost,
        Critical,
        metrics::HISTORY_LOSSES_TOTAL.name(),
        "ranges of history were lost because no replica has an intact copy: the log names the rules; check the disks, and keep the last backup",
    )
    .with_alert(
        "increase($series[1h]) > 0",
        "{{ $labels.instance }} has lost history: no replica had an intact copy. Its log names the rules",
    ),
    rising(
        Kind::HistoryDamaged,
        Warning,
        metrics::HISTORY_DAMAGED_FILES_TOTAL.name(),
        "history files were found damaged, and are copied from another replica: the node's log names the files; check its disk",
    )
    .with_alert(
        "increase($series[1h]) > 0",
        "{{ $labels.instance }} has found damaged history files, and copies them from another replica. Check its disk",
    ),
    rising(
        Kind::HistoryNotWritten,
        Critical,
        metrics::HISTORY_WRITE_ERRORS_TOTAL.name(),
        "attempts to write history failed, and the Raft log grows until one succeeds: the node's log has the cause; check the free space and the disk",
    )
    .with_alert(
        "increase($series[2m]) > 0",
        "{{ $labels.instance }} cannot write history, so its Raft log grows. Check its log and its disk",
    )
    .after("3m"),
    rising(
        Kind::FilesDeleted,
        Critical,
        metrics::FILES_DELETED_TOTAL.name(),
        "times, a file that the node needs was found deleted or replaced: its log names the files; stop the program that does this",
    )
    .with_alert(
        "increase($series[1h]) > 0",
        "A program deletes or replaces files of {{ $labels.instance }}. Stop it; the node's log names the files",
    ),
    rising(
        Kind::FilesUnsaved,
        Critical,
        metrics::FILES_UNSAVED_TOTAL.name(),
        "attempts to save a missing file failed, and a restart may lose its data: keep the node running, take a backup, and correct the cause that its log names",
    )
    .with_alert(
        "increase($series[5m]) > 0",
        "{{ $labels.instance }} cannot save a missing file. Keep it running, take a backup, and read its log",
    ),
    rising(
        Kind::HistoryOverBudget,
        Warning,
        metrics::HISTORY_BUDGET_DROPS_TOTAL.name(),
        "times, history was dropped before the end of its retention period because a rule's budget is reached: find the rule with magpie ctl history list, and raise --bytes or shorten --for",
    )
    .with_alert(
        "sum by (job) (increase($series[1h])) > 0",
        "{{ $labels.job }} drops history before the end of its retention period. Run magpie ctl history list, and raise the rule's budget",
    ),
    rising(
Kind::RetainedDropped,
Warning,
metrics::RETAINED_DROPPED_TOTAL.name(),
"retained QoS 0 messages were delivered but not stored, because their partition was unavailable and the node could not keep them: their topics have older values until they are published again",
)
.with_alert(
"increase($series[10m]) > 0",
"{{ $labels.instance }} has dropped retained QoS 0 messages for an unavailable partition. Their topics have older values until they are published again",
),
rising(
        Kind::Qos0Overflow,
        Warning,
        metrics::QOS0_DROPPED_TOTAL.name(),
        "QoS 0 messages were delivered but not stored for history and sinks, because a buffer was full: look for a slow partition or a user who floods it, or raise cluster.qos0_buffer_bytes",
    )
    .with_label("reason", "overflow")
    .with_alert(
        "increase($series[10m]) > 0",
        "{{ $labels.instance }} does not store some QoS 0 messages for history and sinks. Look for a slow partition or a user who floods it, or raise cluster.qos0_buffer_bytes",
    ),
    rising(
        Kind::SessionMessagesLost,
        Warning,
        metrics::SESSION_MESSAGES_LOST_TOTAL.name(),
        "messages were dropped from sessions whose queue exceeded session_bytes_max: look for clients that stay offline or read too slowly",
    )
    .with_alert(
        "sum by (job) (increase($series[10m])) > 0\n\
         or sum by (job) ($series unless $series offset 10m) > 0",
        "Sessions lost queued messages to cluster.session_bytes_max or another limit. Run magpie ctl sessions show CLIENT for the count",
    ),
    rising(
        Kind::MailboxFull,
        Warning,
        metrics::MESSAGES_DROPPED_TOTAL.name(),
        "QoS 0 messages were dropped because their subscribers read too slowly: check the clients with the most queued messages",
    )
    .with_label("reason", "mailbox_full"),
    rising(
        Kind::MemoryShortage,
        Warning,
        metrics::MESSAGES_DROPPED_TOTAL.name(),
        "QoS 0 messages for slow subscribers were dropped because memory was short: check the clients with the most queued messages, or raise the memory limit",
    )
    .with_label("reason", "memory"),
    rising(
        Kind::MemoryShortage,
        Warning,
        metrics::CONNECTIONS_CLOSED_TOTAL.name(),
        "clients were disconnected because memory was short: the node's log names them; raise the memory limit",
    )
    .with_label("cause", "memory"),
    rising(
        Kind::LinkFull,
        Warning,
        metrics::MESSAGES_DROPPED_TOTAL.name(),
        "messages were dropped on their way to another node: check the network between the nodes",
    )
    .with_label("reason", "link_full"),
    rising(
        Kind::SinkDeadLetters,
        Warning,
        metrics::SINK_DEAD_LETTERS_TOTAL.name(),
        "messages of sinks were rejected by a receiver or skipped by an operator: see magpie ctl sink list, and magpie ctl dead-letters list",
    )
    .with_alert(
        "sum by (job, sink) (increase($series[10m])) > 0",
        "The receiver of sink {{ $labels.sink }} rejects messages. Run magpie ctl dead-letters list",
    ),
    rising(
        Kind::DeadLettersMissed,
        Critical,
        metrics::DEAD_LETTERS_MISSED_TOTAL.name(),
        "messages that a receiver or a member had refused were discarded, because there was no space for their dead letters: retry or drop dead letters, or raise their budget",
    )
    .with_alert(
        "sum by (job) (increase($series[10m])) > 0",
        "Refused messages of {{ $labels.job }} are discarded, because there is no space for their dead letters. Retry or drop dead letters",
    ),
    rising(
        Kind::DeadLettersExpired,
        Warning,
        metrics::DEAD_LETTERS_EXPIRED_TOTAL.name(),
        "dead letters were deleted for their age: retry or drop the others in time",
    )
    .with_alert(
        "sum by (job) (increase($series[10m])) > 0",
        "Dead letters of {{ $labels.job }} were deleted for their age. Retry or drop the others in time",
    ),
    rising(
        Kind::ShareAbandoned,
        Warning,
        metrics::SHARE_ABANDONED_TOTAL.name(),
        "messages were deleted because the last member left their share group, or their member's session ended at QoS 2; the node's log names the group: give workers persistent sessions, and do not let them unsubscribe",
    )
    .with_alert(
        "sum by (job) (increase($series[10m])) > 0",
        "The last member has left a share group of {{ $labels.job }}, which deleted its backlog. The nodes' logs name the group",
    ),
    rising(
        Kind::SlowClientsDisconnected,
        Warning,
        metrics::MAILBOX_OVERFLOWS_TOTAL.name(),
        "clients were disconnected because they read too slowly: check the clients with the most queued messages",
    ),
    rising(
        Kind::ConnectionsRefused,
        Warning,
        metrics::CONNECTIONS_REFUSED_TOTAL.name(),
        "connections were refused because max_connections is reached: raise it and the open file limit, or add a node",
    )
    .with_label("reason", "connection_limit")
    .with_alert(
        "sum by (job, instance) (rate($series[5m])) > 0\n\
         or sum by (job, instance) (rate(magpie_accept_errors_total[5m])) > 0",
        "{{ $labels.instance }} refuses connections: it has reached max_connections or the open-file limit",
    )
    .after("5m"),
    rising(
        Kind::AcceptErrors,
        Warning,
        metrics::ACCEPT_ERRORS_TOTAL.name(),
        "connections could not be accepted: raise the open file limit",
    ),
    rising(
        Kind::SessionsRefused,
        Warning,
        metrics::SESSIONS_REFUSED_TOTAL.name(),
        "clients could not start a session: sessions_max is reached, or a partition has no leader",
    ),
    rising(
        Kind::MemoryRefusals,
        Warning,
        metrics::MEMORY_REFUSALS_TOTAL.name(),
        "requests were refused because the nodes have no memory to store more: remove data, raise memory_max, or add nodes",
    )
    .with_alert(
        "sum by (job) (increase($series[10m])) > 0",
        "{{ $labels.job }} refuses to store more for lack of memory. Remove data, raise memory_max, or add nodes",
    ),
    rising(
        Kind::RoutesRefused,
        Warning,
        metrics::ROUTES_REFUSED_TOTAL.name(),
        "subscriptions were refused because the cluster has too many topic filters: use fewer or wider ones",
    ),
    rising(
        Kind::AuthServiceUnreachable,
        Warning,
        metrics::AUTH_HTTP_ERRORS_TOTAL.name(),
        "clients were refused because the HTTP authenticator did not respond: check it, and auth.http_url",
    )
    // Logins may be rare. The longer windows catch repeated failures, but not a single one.
    .with_alert(
        "sum by (job) (rate($series[5m])) > 0\n\
         or sum by (job) (increase($series[15m]) > 0 and increase($series[15m] offset 15m) > 0)\n\
         or sum by (job) (increase(magpie_auth_jwks_errors_total[25m]) > 1.5 unless on (job, instance) magpie_reload_failed{setting=\"auth.jwks\"} == 0)",
        "The HTTP authenticator or the JWKS endpoint is unreachable or returns invalid responses",
    )
    .after("5m"),
    rising(
        Kind::AuditGap,
        Warning,
        metrics::AUDIT_LOST_TOTAL.name(),
        "lines are missing from the audit log: check its disk",
    )
    .with_alert(
        "$series > 0",
        "The audit log of {{ $labels.instance }} has lost {{ $value }} entries",
    ),
    rising(
        Kind::HttpRefused,
        Warning,
        metrics::HTTP_REFUSED_TOTAL.name(),
        "HTTP connections were closed or API requests refused, because there were too many: raise http.max_connections, or use smaller connection pools",
    ),
];

#[cfg(test)]
mod alerts;
