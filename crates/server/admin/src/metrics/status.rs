//! The metrics that are computed from the cluster's status at the time of a scrape.
//!
//! Each scrape uses a new recorder. So no series remains of a partition that has moved to another node or of a removed node, and sums over nodes are
//! right.

use magpie_cluster::{
    Cluster, GroupStatus, LogStatus, PartitionContents, Readiness, SecretMatch, SinkStatus, Status,
};
use magpie_metrics as metrics;
use magpie_state::control::Slowness;
use metrics_exporter_prometheus::PrometheusBuilder;

use super::histogram::write_histogram;

/// In the text format of Prometheus.
pub(super) fn text(readiness: &Readiness, cluster: Option<&Cluster>) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    let status = cluster.map(Cluster::status);
    metrics::with_local_recorder(&recorder, || {
        metrics::describe();
        metrics::READY.set(f64::from(*readiness == Readiness::Ready));
        if let Some((cluster, status)) = cluster.zip(status.as_ref()) {
            report(status);
            report_slowness(status);
            report_standby(status);
            report_healing(cluster, status);
            report_access(cluster);
            report_store(cluster);
            report_backups(cluster);
            report_time(cluster);
            report_backends(cluster);
        }
    });
    let mut text = recorder.handle().render();
    if let Some(status) = &status {
        write_syncs(&mut text, &status.log);
    }
    text
}

/// The backlogs and the dead letters, if this node leads the control group.
fn report_backends(cluster: &Cluster) {
    let overview = cluster.shares.overview();
    for group in &overview.backlogs {
        let label = || group.subscription.clone();
        metrics::SHARE_BACKLOG_MESSAGES
            .with(label())
            .set(group.backlog as f64);
        metrics::SHARE_OLDEST_SECONDS
            .with(label())
            .set(group.oldest_ms as f64 / 1000.0);
    }
    let mut full = 0;
    let mut failing = 0;
    for group in overview.backlogs.iter().chain(&overview.troubled) {
        metrics::DEAD_LETTERS
            .with(group.subscription.clone())
            .set(group.dead_letters as f64);
    }
    for group in overview
        .troubled
        .iter()
        .filter(|it| it.has_persistent_member)
    {
        full += u32::from(group.are_letters_full);
        failing += u32::from(group.has_stopped_counting);
    }
    for SinkStatus { sink, letters, .. } in cluster.sinks.last_round().iter() {
        if let Some(letters) = letters {
            metrics::DEAD_LETTERS
                .with(sink.name.clone())
                .set(letters.count as f64);
        }
        metrics::SINK_GAP
            .with(sink.name.clone())
            .set(f64::from(sink.gap.is_some()));
        full += u32::from(sink.are_letters_full);
    }
    metrics::DEAD_LETTERS_FULL.set(full);
    metrics::SHARE_FAILING_GROUPS.set(failing);
}

fn report_time(cluster: &Cluster) {
    let standing = cluster.health.time.standing();
    let (ahead_ms, jump_ms) = standing.map_or((0, 0), |it| (it.system_ahead_ms, it.held_jump_ms));
    metrics::CLOCK_AGREED.set(f64::from(cluster.clock.is_agreed()));
    metrics::CLOCK_OFFSET_SECONDS.set(ahead_ms as f64 / 1000.0);
    metrics::CLOCK_HELD_JUMP_SECONDS.set(jump_ms as f64 / 1000.0);
}

fn report_healing(cluster: &Cluster, status: &Status) {
    // Until the cluster is formed, 0 would be a false alarm.
    let Some(margin) = &status.margin else { return };
    let healing = cluster.members.healing();
    metrics::FAILURES_TOLERATED.set(f64::from(margin.failures));
    metrics::REPLICATION_FACTOR.set(f64::from(healing.replication_factor));
    let down: usize = healing.down.iter().map(|it| it.partitions.len()).sum();
    for (state, count) in [
        ("down", down),
        ("copying", healing.copies.len()),
        ("missing", healing.missing),
        ("surplus", healing.surplus),
        ("unplaced", healing.unplaced.len()),
    ] {
        metrics::REPLICAS_PENDING.with(state).set(count as f64);
    }
}

fn report_slowness(status: &Status) {
    for member in &status.members {
        for cause in [
            Slowness::Disk,
            Slowness::Network,
            Slowness::Cpu,
            Slowness::Crashes,
        ] {
            // Members may share a name, and a healthy one must not reset the value.
            metrics::MEMBER_SLOW
                .with(member.name.clone(), cause.to_string())
                .increment(f64::from(member.slowness == Some(cause)));
        }
    }
    let is_set_aside = status.members.iter().any(|it| it.this && it.set_aside);
    metrics::NODE_SET_ASIDE.set(f64::from(is_set_aside));
}

fn report_standby(status: &Status) {
    let is_standby = status
        .members
        .iter()
        .any(|it| it.this && it.standby.is_some());
    metrics::NODE_STANDBY.set(f64::from(is_standby));
    let standbys = status.members.iter().filter_map(|it| it.standby.as_ref());
    let lags = standbys.map(|it| it.lag_ms.map_or(f64::INFINITY, |ms| ms as f64 / 1000.0));
    if let Some(lag_s) = lags.reduce(f64::min) {
        metrics::STANDBY_LAG_SECONDS.set(lag_s);
    }
}

fn report_store(cluster: &Cluster) {
    let usage = cluster.disk.store_usage();
    metrics::STORE_FILE_BYTES.set(usage.file_bytes as f64);
    metrics::STORE_LIVE_BYTES.set(usage.live_bytes as f64);
    metrics::STORE_REWRITES_TOTAL
        .handle()
        .absolute(usage.rewrites);
    metrics::STORE_REWRITE_SECONDS_TOTAL
        .handle()
        .absolute(usage.rewrite_time.as_secs());
    metrics::STORE_REWRITES_FAILED_TOTAL
        .handle()
        .absolute(usage.rewrites_failed);
}

fn report_backups(cluster: &Cluster) {
    let backups = cluster.backups.status();
    metrics::BACKUP_PINNED_CHECKPOINTS.set(backups.pinned as f64);
    metrics::BACKUP_SPOOL_BYTES.set(backups.spool_bytes as f64);
    // Until the node knows its cluster, 0 would claim that there are no backups.
    if cluster.is_member() {
        let last_s = backups.last_ms.unwrap_or(0) / 1000;
        metrics::BACKUP_LAST_TIMESTAMP_SECONDS.set(last_s as f64);
    }
}

fn report_access(cluster: &Cluster) {
    let policy = cluster.access.policy().borrow().clone();
    let tables = policy.tables();
    metrics::USERS.set(tables.user_count() as f64);
    metrics::ACL_RULES.set(tables.rules().len() as f64);
    metrics::BANS.set(tables.ban_count() as f64);
    metrics::TOKEN_REVOCATIONS.set(tables.revocation_count() as f64);
    metrics::API_KEYS.set(tables.api_keys().count() as f64);
    let expiring = tables
        .api_keys()
        .filter_map(|it| it.expires_soon_in_ms(cluster.clock.now_ms()));
    metrics::API_KEYS_EXPIRING.set(expiring.count() as f64);
    metrics::ACCESS_REVISION.set(tables.revision() as f64);
    for (node, depth) in cluster.direct.link_depths() {
        metrics::LINK_QUEUED_MESSAGES
            .with(node.to_string())
            .set(depth as f64);
    }
}

fn report(status: &Status) {
    report_members(status);
    metrics::FOREIGN_SEEDS.set(status.foreign_seeds.len() as f64);
    metrics::PARTITIONS_UNAVAILABLE.set(status.unavailable.len() as f64);
    metrics::PARTITIONS_UNDER_REPLICATED.set(status.under_replicated.len() as f64);
    for zone in &status.zones {
        let groups = zone.stops_partitions.len() + usize::from(zone.stops_control);
        metrics::ZONE_DEPENDENT_GROUPS
            .with(zone.name.clone())
            .set(groups as f64);
    }
    metrics::ROUTES.set(status.routes as f64);
    report_log(&status.log);
    for group in &status.groups {
        report_group(group);
    }
}

fn report_members(status: &Status) {
    for state in ["up", "down"] {
        let members = status
            .members
            .iter()
            .filter(|member| member.state == state)
            .count();
        metrics::MEMBERS.with(state).set(members as f64);
    }
    let reachable = status.members.iter().filter(|it| it.reachable).count();
    metrics::MEMBERS_REACHABLE.set(reachable as f64);
    metrics::MEMBERS_UNREACHABLE.set((status.members.len() - reachable) as f64);
    let relayed = status
        .members
        .iter()
        .filter(|it| it.reachable && it.relay.is_some());
    metrics::MEMBERS_RELAYED.set(relayed.count() as f64);
    let broken = status.members.iter().filter(|it| it.broken_link.is_some());
    metrics::LINKS_BROKEN.set(broken.count() as f64);
    let with_secret = |wanted| {
        let members = status.members.iter();
        members
            .filter(|it| it.cluster_secret == Some(wanted))
            .count()
    };
    for (state, count) in [
        ("different", with_secret(SecretMatch::Different)),
        (
            "refused",
            with_secret(SecretMatch::Refused) + status.secret_refusals.seeds.len(),
        ),
        ("caller", status.secret_refusals.callers.len()),
    ] {
        metrics::CLUSTER_SECRET_MISMATCHES
            .with(state)
            .set(count as f64);
    }
}

fn report_group(group: &GroupStatus) {
    let name = || group.group.clone();
    metrics::RAFT_TERM.with(name()).set(group.term as f64);
    metrics::RAFT_LOG_HELD_BYTES
        .with(name())
        .set(group.log_held_bytes as f64);
    metrics::RAFT_LEADING
        .with(name())
        .set(f64::from(group.leading));
    metrics::RAFT_HAS_LEADER
        .with(name())
        .set(f64::from(group.leader.is_some()));
    metrics::RAFT_HAS_QUORUM
        .with(name())
        .set(f64::from(group.has_quorum));
    metrics::RAFT_COMMIT_LAG_ENTRIES
        .with(name())
        .set(group.last_log.saturating_sub(group.committed) as f64);
    metrics::RAFT_APPLY_LAG_ENTRIES
        .with(name())
        .set(group.committed.saturating_sub(group.applied) as f64);
    metrics::RAFT_COMMITTED_ENTRIES_TOTAL
        .with(name())
        .absolute(group.committed);
    if let Some(holds) = &group.holds {
        report_contents(group, holds);
    }
    if let Some(tail) = group.tail {
        metrics::TAIL_LAG_ENTRIES
            .with(name())
            .set(group.applied.saturating_sub(tail) as f64);
    }
}

fn report_contents(group: &GroupStatus, holds: &PartitionContents) {
    let name = || group.group.clone();
    // Of the leader, so that a sum over the nodes is the cluster's.
    let led = |value: f64| if group.leading { value } else { 0.0 };
    for (state, count) in [
        ("attached", holds.sessions_attached),
        ("detached", holds.sessions_detached),
    ] {
        metrics::SESSIONS.with(name(), state).set(led(count as f64));
    }
    metrics::SESSIONS_MAX
        .with(name())
        .set(led(holds.sessions_max.unwrap_or(0) as f64));
    for (setting, used) in &holds.limits_used {
        metrics::LIMIT_USED_RATIO
            .with(name(), *setting)
            .set(led(*used));
    }
    for (part, bytes) in holds.memory.parts() {
        metrics::REPLICA_MEMORY_BYTES
            .with(name(), part)
            .set(bytes as f64);
    }
    if let Some((share, used)) = holds.memory.share.zip(holds.memory.used()) {
        metrics::REPLICA_MEMORY_SHARE_BYTES
            .with(name())
            .set(share.bytes as f64);
        metrics::REPLICA_MEMORY_USED_RATIO.with(name()).set(used);
    }
    metrics::SESSION_ENTRIES_CUT_TOTAL
        .with(name())
        .absolute(holds.entries_cut);
    metrics::RETAINED_MESSAGES
        .with(name())
        .set(led(holds.retained as f64));
    metrics::RETAINED_BYTES
        .with(name())
        .set(led(holds.retained_bytes as f64));
    metrics::RETAINED_NOT_KEPT_TOTAL
        .with(name())
        .absolute(holds.retained_not_kept);
    metrics::MESSAGE_KEYS
        .with(name())
        .set(led(holds.keys as f64));
    metrics::OUTBOX_USED_RATIO
        .with(name())
        .set(led(holds.outbox_used));
    metrics::OUTBOX_BYTES
        .with(name())
        .set(led(holds.outbox_bytes as f64));
    metrics::OUTBOX_BATCHES
        .with(name())
        .set(led(holds.outbox as f64));
}

fn report_log(log: &LogStatus) {
    metrics::LOG_WRITTEN_BYTES_TOTAL
        .handle()
        .absolute(log.written_bytes);
    metrics::LOG_SEGMENTS.set(log.segments as f64);
    for space in ["ok", "soft", "hard"] {
        let is_it = f64::from(u8::from(log.space == space));
        metrics::LOG_SPACE.with(space).set(is_it);
    }
}

fn write_syncs(text: &mut String, log: &LogStatus) {
    write_histogram(
        text,
        &metrics::LOG_FSYNC_SECONDS,
        log.fsyncs_within_s.iter().copied(),
        log.fsyncs_s,
        log.fsyncs,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_have_the_form_of_a_histogram() {
        let log = LogStatus {
            fsyncs_within_s: vec![(0.001, 2), (0.002, 3)],
            fsyncs: 4,
            fsyncs_s: 1.5,
            ..LogStatus::default()
        };
        let mut text = String::new();
        write_syncs(&mut text, &log);
        let lines: Vec<_> = text.lines().skip(1).collect();
        let expected = [
            "# TYPE magpie_log_fsync_seconds histogram",
            "magpie_log_fsync_seconds_bucket{le=\"0.001\"} 2",
            "magpie_log_fsync_seconds_bucket{le=\"0.002\"} 3",
            "magpie_log_fsync_seconds_bucket{le=\"+Inf\"} 4",
            "magpie_log_fsync_seconds_sum 1.5",
            "magpie_log_fsync_seconds_count 4",
            "",
        ];
        assert_eq!(lines, expected);
    }
}
