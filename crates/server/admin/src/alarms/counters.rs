//! The counters that raise an alarm when they rise. They are read from the text of `/metrics`.

use std::collections::{BTreeMap, BTreeSet};

use magpie_cluster::GroupStatus;
use magpie_metrics as metrics;

use super::Kind;
use super::Severity::{self, Critical, Warning};
use super::certificates::Dated;

/// A counter that should not rise.
pub(super) struct Rising {
    pub(super) kind: Kind,
    metric: &'static str,
    /// Only the rows with this label; empty: all.
    label: &'static str,
    pub(super) severity: Severity,
    /// The text of the alarm, phrased to follow the increase of the last ten minutes.
    pub(super) text: &'static str,
}

const fn rising(
    kind: Kind,
    severity: Severity,
    metric: &'static str,
    label: &'static str,
    text: &'static str,
) -> Rising {
    Rising {
        kind,
        metric,
        label,
        severity,
        text,
    }
}

pub(super) const RISING: &[Rising] = &[
    rising(
        Kind::PublishCheckFailing,
        Critical,
        metrics::PUBLISH_CHECKS_TOTAL.name(),
        "result=\"failed\"",
        "messages got no valid answer from the service of publish_check, and were treated as on_failure says: the node's log has the cause",
    ),
    rising(
        Kind::MessagesLost,
        Critical,
        metrics::MESSAGES_LOST_TOTAL.name(),
        "limit=\"room\"",
        "queued messages were dropped because message_hold_bytes is reached: raise it, or delete abandoned sessions",
    ),
    rising(
        Kind::MessagesDamaged,
        Critical,
        metrics::MESSAGES_LOST_TOTAL.name(),
        "limit=\"damage\"",
        "queued messages were lost because no replica has an intact copy: the nodes' logs name the files; check the disks",
    ),
    rising(
        Kind::MessagesRepaired,
        Warning,
        metrics::MESSAGES_REPAIRED_TOTAL.name(),
        "",
        "queued messages were damaged or missing, and have been recovered: the node's log names the files; check its disk",
    ),
    rising(
        Kind::ReplicaRolledBack,
        Critical,
        metrics::REPLICAS_ROLLED_BACK_TOTAL.name(),
        "",
        "replicas were rolled back, and copy what they had acknowledged from their leaders: stop no node until magpie health --synced passes here, and find out whether a volume snapshot was restored or the disk ignores fsync",
    ),
    rising(
        Kind::HistoryLost,
        Critical,
        metrics::HISTORY_LOSSES_TOTAL.name(),
        "",
        "ranges of history were lost because no replica has an intact copy: the log names the rules; check the disks, and keep the last backup",
    ),
    rising(
        Kind::HistoryDamaged,
        Warning,
        metrics::HISTORY_DAMAGED_FILES_TOTAL.name(),
        "",
        "history files were found damaged, and are copied from another replica: the node's log names the files; check its disk",
    ),
    rising(
        Kind::HistoryNotWritten,
        Critical,
        metrics::HISTORY_WRITE_ERRORS_TOTAL.name(),
        "",
        "attempts to write history failed, and the Raft log grows until one succeeds: the node's log has the cause; check the free space and the disk",
    ),
    rising(
        Kind::FilesDeleted,
        Critical,
        metrics::FILES_DELETED_TOTAL.name(),
        "",
        "times, a file that the node needs was found deleted or replaced: its log names the files; stop the program that does this",
    ),
    rising(
        Kind::FilesUnsaved,
        Critical,
        metrics::FILES_UNSAVED_TOTAL.name(),
        "",
        "attempts to save a missing file failed, and a restart may lose its data: keep the node running, take a backup, and correct the cause that its log names",
    ),
    rising(
        Kind::HistoryOverBudget,
        Warning,
        metrics::HISTORY_BUDGET_DROPS_TOTAL.name(),
        "",
        "times, history was dropped before the end of its retention period because a rule's budget is reached: find the rule with magpie ctl history list, and raise --bytes or shorten --for",
    ),
    rising(
        Kind::Qos0Overflow,
        Warning,
        metrics::QOS0_DROPPED_TOTAL.name(),
        "reason=\"overflow\"",
        "QoS 0 messages were delivered but not stored for history and sinks, because a buffer was full: look for a slow partition or a user who floods it, or raise cluster.qos0_buffer_bytes",
    ),
    rising(
        Kind::SessionMessagesLost,
        Warning,
        metrics::SESSION_MESSAGES_LOST_TOTAL.name(),
        "",
        "messages were dropped from sessions whose queue exceeded session_bytes_max: look for clients that stay offline or read too slowly",
    ),
    rising(
        Kind::MailboxFull,
        Warning,
        metrics::MESSAGES_DROPPED_TOTAL.name(),
        "reason=\"mailbox_full\"",
        "QoS 0 messages were dropped because their subscribers read too slowly: check the clients with the most queued messages",
    ),
    rising(
        Kind::MemoryShortage,
        Warning,
        metrics::MESSAGES_DROPPED_TOTAL.name(),
        "reason=\"memory\"",
        "QoS 0 messages for slow subscribers were dropped because memory was short: check the clients with the most queued messages, or raise the memory limit",
    ),
    rising(
        Kind::MemoryShortage,
        Warning,
        metrics::CONNECTIONS_CLOSED_TOTAL.name(),
        "cause=\"memory\"",
        "clients were disconnected because memory was short: the node's log names them; raise the memory limit",
    ),
    rising(
        Kind::LinkFull,
        Warning,
        metrics::MESSAGES_DROPPED_TOTAL.name(),
        "reason=\"link_full\"",
        "messages were dropped on their way to another node: check the network between the nodes",
    ),
    rising(
        Kind::SinkDeadLetters,
        Warning,
        metrics::SINK_DEAD_LETTERS_TOTAL.name(),
        "",
        "messages of sinks were rejected by a receiver or skipped by an operator: read the dead-letter topics, and the last errors in magpie ctl sink list",
    ),
    rising(
        Kind::SlowClientsDisconnected,
        Warning,
        metrics::MAILBOX_OVERFLOWS_TOTAL.name(),
        "",
        "clients were disconnected because they read too slowly: check the clients with the most queued messages",
    ),
    rising(
        Kind::ConnectionsRefused,
        Warning,
        metrics::CONNECTIONS_REFUSED_TOTAL.name(),
        "reason=\"connection_limit\"",
        "connections were refused because max_connections is reached: raise it and the open file limit, or add a node",
    ),
    rising(
        Kind::AcceptErrors,
        Warning,
        metrics::ACCEPT_ERRORS_TOTAL.name(),
        "",
        "connections could not be accepted: raise the open file limit",
    ),
    rising(
        Kind::SessionsRefused,
        Warning,
        metrics::SESSIONS_REFUSED_TOTAL.name(),
        "",
        "clients could not start a session: sessions_max is reached, or a partition has no leader",
    ),
    rising(
        Kind::MemoryRefusals,
        Warning,
        metrics::MEMORY_REFUSALS_TOTAL.name(),
        "",
        "requests were refused because the nodes have no memory to store more: remove data, raise memory_max, or add nodes",
    ),
    rising(
        Kind::RoutesRefused,
        Warning,
        metrics::ROUTES_REFUSED_TOTAL.name(),
        "",
        "subscriptions were refused because the cluster has too many topic filters: use fewer or wider ones",
    ),
    rising(
        Kind::AuthServiceUnreachable,
        Warning,
        metrics::AUTH_HTTP_ERRORS_TOTAL.name(),
        "",
        "clients were refused because the HTTP authenticator did not respond: check it, and auth.http_url",
    ),
    rising(
        Kind::AuditGap,
        Warning,
        metrics::AUDIT_LOST_TOTAL.name(),
        "",
        "lines are missing from the audit log: check its disk",
    ),
    rising(
        Kind::HttpRefused,
        Warning,
        metrics::HTTP_REFUSED_TOTAL.name(),
        "",
        "HTTP connections were closed or API requests refused, because there were too many: raise http.max_connections, or use smaller connection pools",
    ),
];

/// Their values at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counts {
    values: Vec<u64>,
    /// Messages that the replicas of this node did not retain because of a limit, by partition.
    not_retained: BTreeMap<String, u64>,
    /// The longest time for which a replica has failed to copy its missing history.
    pub(super) history_stalled_s: u64,
    /// The payload files with messages that this node cannot read.
    pub(super) damaged_files: u64,
    /// The settings whose last reload has failed.
    pub(super) failed_reloads: BTreeSet<String>,
    /// The certificates and revocation lists, each with the end of its validity in Unix seconds.
    pub(super) dated: Vec<(Dated, u64)>,
}

impl Counts {
    /// Reads the Prometheus text format, summing rows that differ in other labels, and the status of the groups.
    pub(crate) fn of(text: &str, groups: &[GroupStatus]) -> Self {
        let mut values = vec![0_u64; RISING.len()];
        let (mut history_stalled_s, mut damaged_files) = (0, 0);
        let mut failed_reloads = BTreeSet::new();
        let mut dated = Vec::new();
        for line in text.lines().filter(|line| line.starts_with("magpie_")) {
            let Some((what, value)) = line.rsplit_once(' ') else {
                continue;
            };
            let (metric, labels) = what.split_once('{').unwrap_or((what, ""));
            let whole = value.split('.').next().unwrap_or_default();
            let Ok(value) = whole.parse::<u64>() else {
                continue;
            };
            for (at, rising) in RISING.iter().enumerate() {
                if rising.metric == metric && labels.contains(rising.label) {
                    values[at] = values[at].saturating_add(value);
                }
            }
            if metric == metrics::HISTORY_REPAIR_STALLED_SECONDS.name() {
                history_stalled_s = value.max(history_stalled_s);
            }
            if metric == metrics::PAYLOAD_FILES_DAMAGED.name() {
                damaged_files += value;
            }
            if metric == metrics::RELOAD_FAILED.name() && value > 0 {
                failed_reloads.extend(labels.split('"').nth(1).map(str::to_owned));
            }
            if let Some(file) = Dated::of_metric(metric, labels).filter(|_| value > 0) {
                dated.push((file, value));
            }
        }
        let holding = groups.iter().filter_map(|group| {
            let holds = group.holds.as_ref()?;
            Some((group.group.clone(), holds.retained_not_kept))
        });
        Self {
            values,
            not_retained: holding.collect(),
            history_stalled_s,
            damaged_files,
            failed_reloads,
            dated,
        }
    }

    fn value(&self, at: usize) -> Option<u64> {
        self.values.get(at).copied()
    }

    /// How much more there is than before.
    pub(super) fn risen(&self, before: &Self, at: usize) -> u64 {
        let value = |counts: &Self| counts.value(at).unwrap_or(0);
        value(self).saturating_sub(value(before))
    }

    /// How many more messages a partition did not retain than before.
    pub(super) fn not_retained(&self, before: &Self, partition: &str) -> u64 {
        let value = |counts: &Self| counts.not_retained.get(partition).copied().unwrap_or(0);
        value(self).saturating_sub(value(before))
    }
}
