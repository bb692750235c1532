//! The metrics that are computed from the cluster's status at the time of a scrape.
//!
//! Each scrape uses a new recorder. So no series remains of a partition that has moved to another node or of a removed node, and sums over nodes are
//! right.

use std::sync::Arc;

use magpie_cluster::{Cluster, LogStatus, Readiness, SecretMatch, Status};
use magpie_state::control::Slowness;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::PrometheusBuilder;

use super::histogram::write_histogram;

/// In the text format of Prometheus.
pub(super) fn text(readiness: &Readiness, cluster: Option<&Cluster>) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    let status = cluster.map(Cluster::status);
    metrics::with_local_recorder(&recorder, || {
        describe();
        gauge!("magpie_ready").set(f64::from(*readiness == Readiness::Ready));
        if let Some((cluster, status)) = cluster.zip(status.as_ref()) {
            report(status);
            report_slowness(status);
            report_access(cluster);
            report_store(cluster);
            report_backups(cluster);
            report_time(cluster);
        }
    });
    let mut text = recorder.handle().render();
    if let Some(status) = &status {
        write_syncs(&mut text, &status.log);
    }
    text
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge needs no more than 52 bits"
)]
fn report_time(cluster: &Cluster) {
    let standing = cluster.health.time.standing();
    let (ahead_ms, jump_ms) = standing.map_or((0, 0), |it| (it.system_ahead_ms, it.held_jump_ms));
    gauge!("magpie_clock_agreed").set(f64::from(cluster.clock.is_agreed()));
    gauge!("magpie_clock_offset_seconds").set(ahead_ms as f64 / 1000.0);
    gauge!("magpie_clock_held_jump_seconds").set(jump_ms as f64 / 1000.0);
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
            gauge!("magpie_member_slow", "member" => member.name.clone(), "cause" => cause.to_string())
                .increment(f64::from(member.slow == Some(cause)));
        }
    }
    let is_set_aside = status.members.iter().any(|it| it.this && it.set_aside);
    gauge!("magpie_node_set_aside").set(f64::from(is_set_aside));
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge needs no more than 52 bits"
)]
fn report_store(cluster: &Cluster) {
    let usage = cluster.disk.store_usage();
    gauge!("magpie_store_file_bytes").set(usage.file_bytes as f64);
    gauge!("magpie_store_live_bytes").set(usage.live_bytes as f64);
    counter!("magpie_store_rewrites_total").absolute(usage.rewrites);
    counter!("magpie_store_rewrite_seconds_total").absolute(usage.rewrite_time.as_secs());
    counter!("magpie_store_rewrites_failed_total").absolute(usage.rewrites_failed);
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge needs no more than 52 bits"
)]
fn report_backups(cluster: &Cluster) {
    let backups = cluster.backups.status();
    gauge!("magpie_backup_pinned_checkpoints").set(backups.pinned as f64);
    gauge!("magpie_backup_spool_bytes").set(backups.spool_bytes as f64);
    // Until the node knows its cluster, 0 would claim that there are no backups.
    if cluster.is_member() {
        let last_s = backups.last_ms.unwrap_or(0) / 1000;
        gauge!("magpie_backup_last_timestamp_seconds").set(last_s as f64);
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge needs no more than 52 bits"
)]
fn report_access(cluster: &Cluster) {
    let policy = cluster.access.policy().borrow().clone();
    let tables = policy.tables();
    gauge!("magpie_users").set(tables.user_count() as f64);
    gauge!("magpie_acl_rules").set(tables.rules().len() as f64);
    gauge!("magpie_bans").set(tables.ban_count() as f64);
    gauge!("magpie_token_revocations").set(tables.revocation_count() as f64);
    gauge!("magpie_api_keys").set(tables.api_keys().count() as f64);
    let expiring = tables
        .api_keys()
        .filter_map(|it| it.expires_soon_in_ms(cluster.clock.now_ms()));
    gauge!("magpie_api_keys_expiring").set(expiring.count() as f64);
    gauge!("magpie_access_revision").set(tables.revision() as f64);
    for (node, depth) in cluster.direct.link_depths() {
        gauge!("magpie_link_queued_messages", "node" => node.to_string()).set(depth as f64);
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge needs no more than 52 bits"
)]
fn report(status: &Status) {
    for state in ["up", "down"] {
        let members = status
            .members
            .iter()
            .filter(|member| member.state == state)
            .count();
        gauge!("magpie_members", "state" => state).set(members as f64);
    }
    let reachable = status.members.iter().filter(|it| it.reachable).count();
    gauge!("magpie_members_reachable").set(reachable as f64);
    gauge!("magpie_members_unreachable").set((status.members.len() - reachable) as f64);
    let relayed = status
        .members
        .iter()
        .filter(|it| it.reachable && it.relay.is_some());
    gauge!("magpie_members_relayed").set(relayed.count() as f64);
    let broken = status.members.iter().filter(|it| it.broken_link.is_some());
    gauge!("magpie_links_broken").set(broken.count() as f64);
    gauge!("magpie_foreign_seeds").set(status.foreign_seeds.len() as f64);
    gauge!("magpie_partitions_under_replicated").set(status.under_replicated.len() as f64);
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
        gauge!("magpie_cluster_secret_mismatches", "state" => state).set(count as f64);
    }
    for zone in &status.zones {
        let groups = zone.stops_partitions.len() + usize::from(zone.stops_control);
        gauge!("magpie_zone_dependent_groups", "zone" => zone.name.clone()).set(groups as f64);
    }
    gauge!("magpie_routes").set(status.routes as f64);
    report_log(&status.log);
    for group in &status.groups {
        let name = Arc::<str>::from(group.group.as_str());
        let set = |metric: &'static str, value: u64| {
            gauge!(metric, "group" => Arc::clone(&name)).set(value as f64);
        };
        set("magpie_raft_term", group.term);
        gauge!("magpie_raft_log_held_bytes", "group" => Arc::clone(&name))
            .set(group.log_held_bytes as f64);
        set("magpie_raft_leading", u64::from(group.leading));
        set("magpie_raft_has_leader", u64::from(group.leader.is_some()));
        gauge!("magpie_raft_has_quorum", "group" => Arc::clone(&name))
            .set(f64::from(group.has_quorum));
        set(
            "magpie_raft_commit_lag_entries",
            group.last_log.saturating_sub(group.committed),
        );
        set(
            "magpie_raft_apply_lag_entries",
            group.committed.saturating_sub(group.applied),
        );
        counter!("magpie_raft_committed_entries_total", "group" => Arc::clone(&name))
            .absolute(group.committed);
        if let Some(holds) = &group.holds {
            // Of the leader, so that a sum over the nodes is the cluster's.
            let led = |count: usize| if group.leading { count as f64 } else { 0.0 };
            for (state, count) in [
                ("attached", holds.sessions_attached),
                ("detached", holds.sessions_detached),
            ] {
                gauge!("magpie_sessions", "group" => Arc::clone(&name), "state" => state)
                    .set(led(count));
            }
            gauge!("magpie_sessions_max", "group" => Arc::clone(&name)).set(
                match holds.sessions_max {
                    Some(max) if group.leading => max as f64,
                    _ => 0.0,
                },
            );
            for (setting, used) in &holds.limits_used {
                gauge!("magpie_limit_used_ratio", "group" => Arc::clone(&name), "setting" => *setting).set(if group.leading { *used } else { 0.0 });
            }
            for (part, bytes) in holds.memory.parts() {
                gauge!("magpie_replica_memory_bytes", "group" => Arc::clone(&name), "part" => part)
                    .set(bytes as f64);
            }
            if let Some((share, used)) = holds.memory.share.zip(holds.memory.used()) {
                gauge!("magpie_replica_memory_share_bytes", "group" => Arc::clone(&name))
                    .set(share.bytes as f64);
                gauge!("magpie_replica_memory_used_ratio", "group" => Arc::clone(&name)).set(used);
            }
            counter!("magpie_session_entries_cut_total", "group" => Arc::clone(&name))
                .absolute(holds.entries_cut);
            gauge!("magpie_retained_messages", "group" => Arc::clone(&name))
                .set(led(holds.retained));
            gauge!("magpie_retained_bytes", "group" => Arc::clone(&name)).set(if group.leading {
                holds.retained_bytes as f64
            } else {
                0.0
            });
            counter!("magpie_retained_not_kept_total", "group" => Arc::clone(&name))
                .absolute(holds.retained_not_kept);
            gauge!("magpie_message_keys", "group" => Arc::clone(&name)).set(led(holds.keys));
            gauge!("magpie_outbox_bytes", "group" => Arc::clone(&name)).set(if group.leading {
                holds.outbox_bytes as f64
            } else {
                0.0
            });
            gauge!("magpie_outbox_batches", "group" => Arc::clone(&name)).set(led(holds.outbox));
        }
        if let Some(tail) = group.tail {
            set(
                "magpie_tail_lag_entries",
                group.applied.saturating_sub(tail),
            );
        }
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge needs no more than 52 bits"
)]
fn report_log(log: &LogStatus) {
    counter!("magpie_log_written_bytes_total").absolute(log.written_bytes);
    gauge!("magpie_log_segments").set(log.segments as f64);
    for space in ["ok", "soft", "hard"] {
        let is_it = f64::from(u8::from(log.space == space));
        gauge!("magpie_log_space", "state" => space).set(is_it);
    }
}

fn write_syncs(text: &mut String, log: &LogStatus) {
    write_histogram(
        text,
        "magpie_log_fsync_seconds",
        "Duration of fsyncs of the log.",
        log.fsyncs_within_s.iter().copied(),
        log.fsyncs_s,
        log.fsyncs,
    );
}

fn describe() {
    describe_node();
    describe_cluster();
    describe_groups();
    super::ceiling::describe_replicas();
}

fn describe_node() {
    describe_gauge!(
        "magpie_clock_agreed",
        "1 once this node has cluster time. Until then, it deletes no expired message and publishes no scheduled message."
    );
    describe_gauge!(
        "magpie_clock_offset_seconds",
        "How far this node's system clock is ahead of cluster time; negative if it is behind."
    );
    describe_gauge!(
        "magpie_clock_held_jump_seconds",
        "The jump of cluster time that is held for `cluster.clock_hold`; negative for a jump back, and 0 without a hold."
    );
    describe_gauge!(
        "magpie_node_set_aside",
        "1 while this node is out of service because it is slow or keeps crashing."
    );
    describe_gauge!(
        "magpie_ready",
        "1 while the node accepts clients, as /readyz reports."
    );
    describe_gauge!(
        "magpie_log_space",
        "1 for the current state of the free disk space: ok, soft (publishes are refused) or hard (the node is not ready)."
    );
    describe_gauge!("magpie_log_segments", "Segment files of the log in use.");
    describe_counter!(
        "magpie_log_written_bytes_total",
        "Bytes written to the log."
    );
    describe_gauge!(
        "magpie_store_file_bytes",
        "Size of the store, the file that holds this node's checkpoints."
    );
    describe_gauge!(
        "magpie_store_live_bytes",
        "Live data in the store; a rewrite reclaims the rest."
    );
    describe_counter!(
        "magpie_store_rewrites_total",
        "Completed rewrites of the store."
    );
    describe_counter!(
        "magpie_store_rewrite_seconds_total",
        "Time spent on rewrites of the store. It rises when one ends."
    );
    describe_counter!(
        "magpie_store_rewrites_failed_total",
        "Failed rewrites of the store."
    );
    describe_gauge!(
        "magpie_backup_pinned_checkpoints",
        "Replicas on this node that write no checkpoint until a running backup has read them."
    );
    describe_gauge!(
        "magpie_backup_spool_bytes",
        "Disk space in the data directory taken by the backup that this node collects or sends."
    );
    describe_gauge!(
        "magpie_link_queued_messages",
        "Direct messages queued for another node."
    );
}

fn describe_cluster() {
    describe_gauge!(
        "magpie_member_slow",
        "1 while a node is slow or set aside for this cause: disk, network, cpu or crashes."
    );
    describe_gauge!(
        "magpie_backup_last_timestamp_seconds",
        "When the newest stored backup of the cluster began, as Unix time; 0 if there is none."
    );
    describe_gauge!(
        "magpie_members",
        "Nodes of the cluster by their recorded state, which changes only with a quorum."
    );
    describe_gauge!(
        "magpie_members_reachable",
        "Nodes that respond to this node, itself included."
    );
    describe_gauge!(
        "magpie_members_relayed",
        "Nodes that this node reaches only through a third one."
    );
    describe_gauge!(
        "magpie_links_broken",
        "Links of this node that work in only one direction or only for small packets, on every route."
    );
    describe_gauge!(
        "magpie_members_unreachable",
        "Nodes that do not respond to this node."
    );
    describe_gauge!(
        "magpie_foreign_seeds",
        "Seeds of this node that belong to another cluster, or to a separate copy of this one."
    );
    describe_gauge!(
        "magpie_partitions_under_replicated",
        "Partitions with fewer replicas than the replication factor and the members allow. A replica counts once it has copied its history, and while its member is down."
    );
    describe_gauge!(
        "magpie_cluster_secret_mismatches",
        "Nodes whose cluster secret is not this node's: different (members with another first secret), refused (members and seeds with no secret in \
         common) or caller (addresses of other nodes that this node refuses)."
    );
    describe_gauge!(
        "magpie_zone_dependent_groups",
        "Raft groups that the loss of this zone would leave without a majority."
    );
    describe_gauge!(
        "magpie_api_keys_expiring",
        "API keys that expire within 14 days and are in the last quarter of their life. Keys made for less than a day do not count."
    );
    describe_gauge!(
        "magpie_api_keys",
        "API keys of the cluster; expired ones count until the next key is added."
    );
    describe_gauge!("magpie_users", "Users of the cluster.");
    describe_gauge!("magpie_acl_rules", "ACL rules of the cluster.");
    describe_gauge!(
        "magpie_bans",
        "Bans of the cluster; expired ones count until the next ban is added or removed."
    );
    describe_gauge!(
        "magpie_token_revocations",
        "Users whose older tokens are revoked."
    );
    describe_gauge!(
        "magpie_access_revision",
        "Changes of users, ACL rules and bans that this node has applied; it converges on all nodes."
    );
    describe_gauge!(
        "magpie_routes",
        "Entries in the routing table for direct messages."
    );
}

fn describe_groups() {
    describe_gauge!(
        "magpie_raft_term",
        "Raft term of the group, as this node knows it."
    );
    describe_gauge!(
        "magpie_raft_log_held_bytes",
        "Approximate size of the log entries that are held for an absent or lagging replica; see `cluster.log_hold`."
    );
    describe_gauge!("magpie_raft_leading", "1 if this node leads the group.");
    describe_gauge!(
        "magpie_raft_has_leader",
        "1 if this node knows a leader of the group."
    );
    describe_gauge!(
        "magpie_raft_has_quorum",
        "1 if a leader of the group with a quorum has responded to this node recently."
    );
    describe_gauge!(
        "magpie_raft_commit_lag_entries",
        "Entries in this node's log that are not committed."
    );
    describe_gauge!(
        "magpie_raft_apply_lag_entries",
        "Committed entries that this node has not applied."
    );
    describe_counter!(
        "magpie_raft_committed_entries_total",
        "Commit index of the group."
    );
    describe_gauge!(
        "magpie_tail_lag_entries",
        "Applied entries that have not been passed to this node's subscribers."
    );
    describe_gauge!(
        "magpie_sessions",
        "Sessions of a partition that this node leads: connected (attached) or offline (detached)."
    );
    describe_gauge!(
        "magpie_sessions_max",
        "The share of cluster.sessions_max of a partition that this node leads."
    );
    describe_gauge!(
        "magpie_limit_used_ratio",
        "The used part of a partition's share of a cluster-wide limit, if this node leads it. At 1, requests are refused."
    );
    describe_counter!(
        "magpie_session_entries_cut_total",
        "Positions and packet ids that were not stored with a session because they exceeded a safety limit; should be 0."
    );
    describe_gauge!(
        "magpie_retained_messages",
        "Retained messages of a partition that this node leads."
    );
    describe_gauge!(
        "magpie_retained_bytes",
        "Size of the retained messages of a partition that this node leads."
    );
    describe_counter!(
        "magpie_retained_not_kept_total",
        "Messages that this node's replica of a partition did not retain because of retained_max, retained_bytes_max or memory_max."
    );
    describe_gauge!(
        "magpie_message_keys",
        "Idempotency keys stored in a partition that this node leads; at most its share of cluster.keys_max, plus the reserve for light users."
    );
    describe_gauge!(
        "magpie_outbox_batches",
        "Batches of wills, events and session ends from a partition that this node leads, which other partitions have not committed yet."
    );
    describe_gauge!(
        "magpie_outbox_bytes",
        "Size of the batches in magpie_outbox_batches; at most cluster.outbox_bytes_max, plus the reserve for light users and one command."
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
