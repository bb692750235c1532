# Prometheus alert rules: add this file to rule_files. docs/reference/metrics.md describes the metrics.
# Some counters appear only with their first event. increase() misses that event; `unless ... offset` catches it.
groups:
  - name: magpie
    rules:
      # Act immediately.
      # Only a quorum can declare a node down, so this counts unreachable nodes.
      - alert: MagpieNodeDown
        expr: max by (job) (magpie_members_unreachable or magpie_members{state="down"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Nodes down or unreachable in {{ $labels.job }}: {{ $value }}. Run magpie ctl nodes to list them"
      - alert: MagpieSplitCluster
        expr: magpie_foreign_seeds > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has seeds that belong to another cluster (split brain). Run magpie ctl status for the remedy"
      - alert: MagpieClusterSecretRefused
        expr: magpie_cluster_secret_mismatches{state="refused"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Nodes that refuse the cluster secret of {{ $labels.instance }}: {{ $value }}. Run magpie ctl alarms to list them"
      # This also fires when no node is left to export metrics, if their targets remain.
      - alert: MagpieNodeUnreachable
        expr: up == 0 and on (job, instance) last_over_time(magpie_ready[14d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped: the node is down or unreachable"
      # Service discovery drops the target of a pod that is gone, and its `up` with it. A cluster is expected for 14 days after its last scrape,
      # or for as long as job:magpie:expected is recorded for it.
      - alert: MagpieClusterAbsent
        expr: group by (job) (last_over_time(magpie_ready[14d]) or job:magpie:expected) unless on (job) magpie_ready
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} reports metrics: all are gone, down or unreachable"
      - alert: MagpieNodeNotReady
        expr: magpie_ready == 0 unless magpie_node_set_aside == 1 unless magpie_node_standby == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready and refuses clients. Its /readyz gives the reason"
      - alert: MagpieStandbyBehind
        expr: min by (job) (magpie_standby_lag_seconds) >= 30
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The standby of {{ $labels.job }} lags by 30 s or more, so a restore from it would lose as much. magpie ctl alarms gives the cause"
      - alert: MagpieNoLeader
        expr: max by (job, group) (magpie_raft_has_quorum or magpie_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Raft group {{ $labels.group }} has no leader or no quorum and accepts no writes"
      - alert: MagpiePartitionsUnavailable
        expr: max by (job) (magpie_partitions_unavailable) > 0
        labels: {severity: critical}
        annotations:
          summary: "Partitions without a majority in {{ $labels.job }}: {{ $value }}. The requests that need them fail. Start the nodes that are down"
      - alert: MagpieOutboxHalfFull
        expr: max by (job, group) (magpie_outbox_used_ratio) >= 0.5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Wills and events of partition {{ $labels.group }} fill half of cluster.outbox_bytes_max. Start the nodes that are down, or raise that limit"
      - alert: MagpieDiskFull
        expr: max by (job, instance) (magpie_log_space{state=~"soft|hard"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full: the node refuses QoS 1 and 2 messages"
      # The result is the largest part. It can change from one scrape to the next, which would restart a `for`.
      - alert: MagpieMemoryLow
        expr: >-
          topk by (job, instance) (1, avg_over_time(magpie_memory_used_bytes[2m]))
          and on (job, instance) sum by (job, instance) (avg_over_time(magpie_memory_used_bytes[2m])) >= 0.8 * max by (job, instance) (magpie_memory_limit_bytes)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses over 80 % of its memory limit, and the largest part is {{ $labels.part }}. Raise the limit"
      - alert: MagpieMemoryShortage
        expr: sum by (job, instance) (increase(magpie_memory_actions_total{action!="defer"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops, refuses or slows down traffic because it is short of memory. Its log says which"
      # The pause after a failure is ten times as long as the attempt, so a large store is retried only after hours.
      - alert: MagpieStoreNotRewritten
        expr: >-
          increase(magpie_store_rewrites_failed_total[1h]) > 2
          or (increase(magpie_store_rewrites_failed_total[12h]) > 1.5 and increase(magpie_store_rewrites_total[12h]) == 0)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compact its store, which keeps growing. Check the node's log"

      # Investigate within a day.
      - alert: MagpiePayloadFileDamaged
        expr: sum by (job, instance) (magpie_payload_files_damaged) > 0 or increase(magpie_messages_repaired_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damaged queued messages. Check its disk, and start the nodes that are down"
      - alert: MagpieLimitsExceedDisk
        expr: magpie_disk_needed_bytes > magpie_disk_size_bytes
        labels: {severity: warning}
        annotations:
          summary: "The limits of {{ $labels.instance }} allow more data than its disk holds. Run magpie ctl alarms for values that fit"
      - alert: MagpieLimitNearlyReached
        expr: max by (job, setting) (magpie_limit_used_ratio) >= 0.8
        labels: {severity: warning}
        annotations:
          summary: "A partition has used {{ $value | humanizePercentage }} of its share of cluster.{{ $labels.setting }}. Raise that limit with magpie ctl settings set"
      - alert: MagpieMemoryCeiling
        expr: max by (job) (magpie_replica_memory_used_ratio) >= 0.8
        labels: {severity: warning}
        annotations:
          summary: "A partition of {{ $labels.job }} has used {{ $value | humanizePercentage }} of its share of memory. Run magpie ctl alarms to see what takes it"
      - alert: MagpieHistoryNotRepaired
        expr: max by (job, instance) (magpie_history_repair_stalled_seconds) > 120
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot copy missing history from another replica. Start the nodes that are down, and check its free disk space"
      - alert: MagpieUnderReplicated
        expr: max by (job) (magpie_partitions_under_replicated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Partitions of {{ $labels.job }} with fewer replicas than its members allow: {{ $value }}. Run magpie ctl alarms for the remedy"
      - alert: MagpieReplicasUnplaced
        expr: max by (job) (magpie_replicas_pending{state="unplaced"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replicas of {{ $labels.job }} that fit on no node: {{ $value }}. Run magpie ctl alarms for the remedy"
      # The delay spans a rolling restart and an ordinary rebuild. Fewer than three nodes or replicas never tolerate a failure.
      - alert: MagpieNoFailureTolerated
        expr: >-
          max by (job) (magpie_failures_tolerated) == 0
          and max by (job) (magpie_replication_factor) >= 3
          and max by (job) (sum by (job, instance) (magpie_members)) >= 3
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "One more failure would stop a Raft group of {{ $labels.job }}. Run magpie ctl status to see why no rebuild has ended this"
      - alert: MagpieClusterSecretsDiffer
        expr: max by (job) (magpie_cluster_secret_mismatches{state!="refused"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nodes of {{ $labels.job }}, or nodes that call them, have different cluster secrets. Run magpie ctl alarms, and remove no old secret"
      - alert: MagpiePartialPartition
        expr: magpie_members_relayed > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nodes that {{ $labels.instance }} reaches only through a third one: {{ $value }}. Run magpie ctl alarms, and check the network"
      - alert: MagpieLinkBroken
        expr: magpie_links_broken > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Links of {{ $labels.instance }} that work in only one direction or only for small packets: {{ $value }}. Run magpie ctl alarms, and check the firewall and the MTU"
      - alert: MagpieZoneCritical
        expr: max by (job, zone) (magpie_zone_dependent_groups) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Raft groups that the loss of zone {{ $labels.zone }} would stop: {{ $value }}. Run magpie ctl alarms for the remedy"
      # The range spans the short returns of a node that is slow only under load.
      - alert: MagpieNodeSlow
        expr: max by (job, member, cause) (max_over_time(magpie_member_slow{cause!="crashes"}[1m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} is much slower than the other nodes ({{ $labels.cause }}). Run magpie ctl alarms for the remedy"
      - alert: MagpieCrashLoop
        expr: max by (job, member) (max_over_time(magpie_member_slow{cause="crashes"}[2m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} keeps crashing. Check its log and its memory limit"
      - alert: MagpieWrongClock
        expr: abs(magpie_clock_offset_seconds) > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The system clock of {{ $labels.instance }} differs from cluster time by {{ $value | humanizeDuration }}. Check its time synchronization (NTP)"
      # The operator has only cluster.clock_hold to correct the clocks, so this does not wait.
      - alert: MagpieClockJumped
        expr: max by (job) (abs(magpie_clock_held_jump_seconds)) > 0
        labels: {severity: critical}
        annotations:
          summary: "The time of {{ $labels.job }} has jumped by {{ $value | humanizeDuration }}. If the clocks are wrong, correct them within cluster.clock_hold"
      - alert: MagpieClocksDisagree
        expr: magpie_clock_agreed == 0 and magpie_ready == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} finds no majority of clocks that agree, so it deletes no expired message and publishes no scheduled message. Check NTP on all nodes"
      - alert: MagpieSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(magpie_log_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}, which delays acknowledgements"
      # A failover leaves the range of five minutes before `for` has passed.
      - alert: MagpieSlowPublishes
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(magpie_publish_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 publish latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}. Check the disks, the network, the CPU and the publish check"
      - alert: MagpieSlowConnects
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(magpie_connect_duration_seconds_bucket[5m]))) > 2.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 connect latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}. Check the authenticators, the CPU and the other nodes"
      - alert: MagpieLeadersChange
        expr: max by (job, group) (delta(magpie_raft_term[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "Raft group {{ $labels.group }} has frequent leader elections. Check disks, network and cluster.pause_max"
      - alert: MagpieNodeBehind
        expr: max by (job, instance) (magpie_raft_apply_lag_entries) > 10000 or max by (job, instance) (magpie_tail_lag_entries) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lags by {{ $value }} log entries, which delays delivery to its subscribers"
      - alert: MagpieShareMemberStalled
        expr: magpie_share_stalled_members > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Members of shared subscriptions on {{ $labels.instance }} acknowledge nothing: {{ $value }}. Run magpie ctl alarms to list them"
      - alert: MagpieClientIdConflict
        expr: sum by (job, instance) (rate(magpie_client_id_conflicts_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Several devices use one client id on {{ $labels.instance }}, and keep disconnecting each other. Run magpie ctl alarms to list the ids"
      - alert: MagpieOverLimitResends
        expr: sum by (job, instance) (rate(magpie_over_limit_resends_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps disconnecting MQTT 3 clients that resend a message over a limit. Run magpie ctl alarms to list the clients, topics and limits"
      - alert: MagpieAccessOutdated
        expr: max by (job) (magpie_access_revision) - min by (job) (magpie_access_revision) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }} uses outdated users, ACL rules or bans"
      - alert: MagpieCertificateExpires
        expr: |
          0 < magpie_tls_certificate_expires_seconds < time() + 14 * 86400
          or 0 < magpie_cluster_tls_certificate_expires_seconds < time() + 14 * 86400
          or 0 < magpie_listener_certificate_expires_seconds < time() + 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A TLS certificate of {{ $labels.instance }} expires within 14 days"
      - alert: MagpieRevocationListOutdated
        expr: 0 < magpie_listener_crl_next_update_seconds < time()
        labels: {severity: warning}
        annotations:
          summary: "A revocation list of the listener {{ $labels.listener }} on {{ $labels.instance }} is outdated. Get a new one from its CA"
      - alert: MagpieClientCaExpires
        expr: 0 < magpie_listener_client_ca_expires_seconds < time() + 90 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A CA of the clients of the listener {{ $labels.listener }} on {{ $labels.instance }} expires within 90 days. Renew it, and the certificates that it has issued"
      - alert: MagpieClientCasDiffer
        expr: min by (job, listener) (magpie_listener_client_ca_digest) != max by (job, listener) (magpie_listener_client_ca_digest)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.job }} trust different CAs or revoke different certificates on the listener {{ $labels.listener }}. Run magpie ctl alarms to list them"
      - alert: MagpieCertificateRejected
        expr: increase(magpie_tls_reloads_total{outcome="failed"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} failed to reload its TLS certificate and still uses the old one"
      - alert: MagpieReloadFailed
        expr: magpie_reload_failed{setting!="auth.jwks"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not reload {{ $labels.setting }} and still uses its previous value. Its log has the cause"
      - alert: MagpieSettingsDiffer
        expr: >-
          min by (job) (magpie_settings_digest) != max by (job) (magpie_settings_digest)
          or max by (job) (min by (job, release) (magpie_shared_settings_digest) != max by (job, release) (magpie_shared_settings_digest))
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "Nodes of {{ $labels.job }} differ in settings that must be equal. Run magpie ctl alarms to list them"
      - alert: MagpieSinkSuspended
        expr: max by (job, sink) (magpie_sink_suspended) == 1 or max by (job, sink) (magpie_sink_gap) == 1
        labels: {severity: critical}
        annotations:
          summary: "Sink {{ $labels.sink }} has exceeded its budget and missed messages. Repair the receiver; magpie ctl alarms names the gap"
      - alert: MagpieDeadLettersWaiting
        expr: max by (job, owner) (magpie_dead_letters) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.owner }} keeps {{ $value }} dead letters. Run magpie ctl dead-letters list"
      - alert: MagpieDeadLettersFull
        expr: max by (job) (magpie_dead_letters_full) > 0
        labels: {severity: critical}
        annotations:
          summary: "Sinks or shared subscriptions of {{ $labels.job }} have no space for dead letters. Run magpie ctl alarms to list them"
      - alert: MagpieShareGroupFailing
        expr: max by (job) (magpie_share_failing_groups) > 0
        labels: {severity: critical}
        annotations:
          summary: "The members of a shared subscription of {{ $labels.job }} fail on every message. Run magpie ctl alarms to see which"
      - alert: MagpieSinkPaused
        expr: max by (job, sink) (magpie_sink_paused) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Sink {{ $labels.sink }} is paused, or its receiver refuses it. magpie ctl sink list shows why"
      - alert: MagpieSinkBehind
        expr: |
          max by (job, sink) (magpie_sink_lag_seconds) > 300
          or max by (job, sink) (magpie_sink_backlog_bytes) > max by (job, sink) (magpie_sink_budget_bytes) / 2
        labels: {severity: warning}
        annotations:
          summary: "Sink {{ $labels.sink }} is more than 5 minutes behind, or has used half of its budget"
      # The default limit suits daily backups. For another schedule, record job:magpie:backup_max_age_seconds with the cluster's job.
      - alert: MagpieBackupOld
        expr: >-
          time() - max by (job) (magpie_backup_last_timestamp_seconds > 0)
          > (max by (job) (job:magpie:backup_max_age_seconds) or group by (job) (magpie_backup_last_timestamp_seconds) * 26 * 3600)
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old. Check the job that runs magpie ctl backup"
      - alert: MagpieNoBackup
        expr: max by (job) (magpie_backup_last_timestamp_seconds) == 0
        for: 2d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has never been backed up. Schedule magpie ctl backup"
      - alert: MagpieErasureOverdue
        expr: max by (job) (magpie_erasure_overdue_seconds) > 0
        labels: {severity: warning}
        annotations:
          summary: "Erased messages are still on a disk of {{ $labels.job }} after cluster.erase_within. Run magpie ctl erasure status"
      - alert: MagpieErasureRecordNearlyFull
        expr: max by (job) (magpie_erasure_record_unsaved_percent) >= 80
        labels: {severity: warning}
        annotations:
          summary: "The erasures since the last backup of {{ $labels.job }} nearly fill their record. Take a backup, and raise cluster.erasure_record_bytes"
      - alert: MagpieHistoryAwaited
        expr: max by (job) (magpie_history_awaited) > 0 unless sum by (job) (increase(magpie_history_restored_bytes_total[30m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} awaits history from a backup, and receives none. Run magpie ctl restore-history"
      - alert: MagpieGroupsExposed
        expr: max by (job) (magpie_groups_exposed) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has memberships but no ACL rule, so every user can read and write every group. Add a narrow rule"
      - alert: MagpieSlowHistoryRequests
        expr: histogram_quantile(0.99, sum by (job, kind, le) (rate(magpie_history_request_duration_seconds_bucket[5m]))) > 2.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Requests of the kind {{ $labels.kind }} take over 2.5 s in {{ $labels.job }}. Check the nodes' disks and CPU, and history.concurrent_reads"
      - alert: MagpieHistoryRequestsFailing
        expr: >-
          sum by (job) (rate(magpie_history_requests_total{outcome="unavailable"}[5m]))
          / sum by (job) (rate(magpie_history_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests for history and chats fail in {{ $labels.job }}. Run magpie ctl status"
      - alert: MagpiePushLagging
        expr: max by (job) (max_over_time(magpie_push_lag_seconds[1m])) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The push events of {{ $labels.job }} are over 30 s late. Run magpie ctl status, and look for a partition without a leader or a busy node"
      - alert: MagpieMembershipsRefused
        expr: sum by (job) (increase(magpie_memberships_refused_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Users of {{ $labels.job }} cannot join groups. Run magpie ctl alarms for the limit, and the user if it is one user's"
      - alert: MagpieApiKeyExpires
        expr: max by (job) (magpie_api_keys_expiring) > 0
        labels: {severity: warning}
        annotations:
          summary: "An API key of {{ $labels.job }} expires soon. Find it with magpie ctl alarms, and replace it"

      # Generated from crates/server/admin/src/alarms/counters.rs, from here to the end of the file.
      - alert: MagpiePublishCheckFailing
        expr: increase(magpie_publish_checks_total{result="failed"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The service of publish_check gives {{ $labels.instance }} no valid answer for some messages. The node's log has the cause"
      - alert: MagpieMessagesLost
        expr: >-
          sum by (job, partition) (increase(magpie_messages_lost_total{limit="room"}[10m])) > 0
          or sum by (job, partition) (magpie_messages_lost_total{limit="room"} unless magpie_messages_lost_total offset 10m) > 0
        labels: {severity: critical}
        annotations:
          summary: "Partition {{ $labels.partition }} dropped queued messages. Raise cluster.message_hold_bytes"
      - alert: MagpieMessagesDamaged
        expr: >-
          sum by (job, partition) (increase(magpie_messages_lost_total{limit="damage"}[1h])) > 0
          or sum by (job, partition) (magpie_messages_lost_total{limit="damage"} unless magpie_messages_lost_total offset 10m) > 0
        labels: {severity: critical}
        annotations:
          summary: "Partition {{ $labels.partition }} lost queued messages: no replica had an intact copy. Check the disks"
      - alert: MagpieReplicaRolledBack
        expr: magpie_replicas_rolled_back_total > 0 unless magpie_replicas_rolled_back_total offset 1h == magpie_replicas_rolled_back_total
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} had lost acknowledged writes, and copies them again. Find out whether a volume snapshot was restored, or its disk ignores fsync"
      - alert: MagpieHistoryLost
        expr: increase(magpie_history_losses_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has lost history: no replica had an intact copy. Its log names the rules"
      - alert: MagpieHistoryDamaged
        expr: increase(magpie_history_damaged_files_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damaged history files, and copies them from another replica. Check its disk"
      - alert: MagpieHistoryNotWritten
        expr: increase(magpie_history_write_errors_total[2m]) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write history, so its Raft log grows. Check its log and its disk"
      - alert: MagpieFilesDeleted
        expr: increase(magpie_files_deleted_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A program deletes or replaces files of {{ $labels.instance }}. Stop it; the node's log names the files"
      - alert: MagpieFilesUnsaved
        expr: increase(magpie_files_unsaved_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot save a missing file. Keep it running, take a backup, and read its log"
      - alert: MagpieHistoryOverBudget
        expr: sum by (job) (increase(magpie_history_budget_drops_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} drops history before the end of its retention period. Run magpie ctl history list, and raise the rule's budget"
      - alert: MagpieRetainedDropped
        expr: increase(magpie_retained_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped retained QoS 0 messages for an unavailable partition. Their topics have older values until they are published again"
      - alert: MagpieQos0Overflow
        expr: increase(magpie_qos0_dropped_total{reason="overflow"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not store some QoS 0 messages for history and sinks. Look for a slow partition or a user who floods it, or raise cluster.qos0_buffer_bytes"
      - alert: MagpieSessionMessagesLost
        expr: >-
          sum by (job) (increase(magpie_session_messages_lost_total[10m])) > 0
          or sum by (job) (magpie_session_messages_lost_total unless magpie_session_messages_lost_total offset 10m) > 0
        labels: {severity: warning}
        annotations:
          summary: "Sessions lost queued messages to cluster.session_bytes_max or another limit. Run magpie ctl sessions show CLIENT for the count"
      - alert: MagpieSinkDeadLetters
        expr: sum by (job, sink) (increase(magpie_sink_dead_letters_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The receiver of sink {{ $labels.sink }} rejects messages. Run magpie ctl dead-letters list"
      - alert: MagpieDeadLettersMissed
        expr: sum by (job) (increase(magpie_dead_letters_missed_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Refused messages of {{ $labels.job }} are discarded, because there is no space for their dead letters. Retry or drop dead letters"
      - alert: MagpieDeadLettersExpired
        expr: sum by (job) (increase(magpie_dead_letters_expired_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Dead letters of {{ $labels.job }} were deleted for their age. Retry or drop the others in time"
      - alert: MagpieShareAbandoned
        expr: sum by (job) (increase(magpie_share_abandoned_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The last member has left a share group of {{ $labels.job }}, which deleted its backlog. The nodes' logs name the group"
      - alert: MagpieConnectionsRefused
        expr: >-
          sum by (job, instance) (rate(magpie_connections_refused_total{reason="connection_limit"}[5m])) > 0
          or sum by (job, instance) (rate(magpie_accept_errors_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses connections: it has reached max_connections or the open-file limit"
      - alert: MagpieMemoryRefusals
        expr: sum by (job) (increase(magpie_memory_refusals_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} refuses to store more for lack of memory. Remove data, raise memory_max, or add nodes"
      - alert: MagpieAuthServiceUnreachable
        expr: >-
          sum by (job) (rate(magpie_auth_http_errors_total[5m])) > 0
          or sum by (job) (increase(magpie_auth_http_errors_total[15m]) > 0 and increase(magpie_auth_http_errors_total[15m] offset 15m) > 0)
          or sum by (job) (increase(magpie_auth_jwks_errors_total[25m]) > 1.5 unless on (job, instance) magpie_reload_failed{setting="auth.jwks"} == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The HTTP authenticator or the JWKS endpoint is unreachable or returns invalid responses"
      - alert: MagpieAuditGap
        expr: magpie_audit_lost_total > 0
        labels: {severity: warning}
        annotations:
          summary: "The audit log of {{ $labels.instance }} has lost {{ $value }} entries"
