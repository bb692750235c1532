# Alerts for Prometheus: add this file to rule_files. docs/operations.md tells what each metric means.
# Some counters appear with their first event, which increase() does not see; `unless ... offset` does.
groups:
  - name: magpie
    rules:
      # Somebody has to act now.
      # Only a quorum can declare a node down, so this counts the nodes that do not answer. Nodes of 0.2.0 have only the second metric.
      - alert: MagpieNodeDown
        expr: max by (job) (magpie_members_unreachable or magpie_members{state="down"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Nodes down or unreachable in {{ $labels.job }}: {{ $value }}. magpie ctl nodes names them"
      - alert: MagpieSplitCluster
        expr: magpie_foreign_seeds > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has seeds in another cluster, which gets none of its messages: magpie ctl status says how to resolve it"
      # What a node tells of itself or of others ends with the last one.
      - alert: MagpieNodeUnreachable
        expr: up == 0 and on (job, instance) last_over_time(magpie_ready[14d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} answers no request for its metrics: it is down, or cannot be reached"
      - alert: MagpieNodeNotReady
        expr: magpie_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} takes no clients; its /readyz says why"
      - alert: MagpieNoLeader
        expr: max by (job, group) (magpie_raft_has_quorum or magpie_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Nothing is stored in {{ $labels.group }}: it has no leader"
      - alert: MagpieDiskFull
        expr: max by (job, instance) (magpie_log_space{state=~"soft|hard"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full: it refuses QoS 1 and 2"
      - alert: MagpieStoreNotRewritten
        expr: increase(magpie_store_rewrites_failed_total[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot rewrite its store, which keeps growing: its log says why"
      - alert: MagpieMessagesLost
        expr: >-
          sum by (job, partition) (increase(magpie_messages_lost_total{limit="room"}[10m])) > 0
          or sum by (job, partition) (magpie_messages_lost_total{limit="room"} unless magpie_messages_lost_total offset 10m) > 0
        labels: {severity: critical}
        annotations:
          summary: "Partition {{ $labels.partition }} dropped messages that sessions still needed: raise message_hold_bytes"

      # Somebody has to look today.
      - alert: MagpieSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(magpie_log_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One sync in a hundred takes {{ $value | humanizeDuration }} on {{ $labels.instance }}, and each acknowledgement waits for it"
      - alert: MagpieLeadersChange
        expr: max by (job, group) (delta(magpie_raft_term[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} keeps changing its leader: look at disks, network and pause_max"
      - alert: MagpieNodeBehind
        expr: max by (job, instance) (magpie_raft_apply_lag_entries) > 10000 or max by (job, instance) (magpie_tail_lag_entries) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind: its subscribers get messages late"
      - alert: MagpieSessionMessagesLost
        expr: >-
          sum by (job) (increase(magpie_session_messages_lost_total[10m])) > 0
          or sum by (job) (magpie_session_messages_lost_total unless magpie_session_messages_lost_total offset 10m) > 0
        labels: {severity: warning}
        annotations:
          summary: "Sessions lost messages to session_bytes_max or another limit: magpie ctl sessions show CLIENT tells how many"
      - alert: MagpieConnectionsRefused
        expr: >-
          sum by (job, instance) (rate(magpie_connections_refused_total{reason="connection_limit"}[5m])) > 0
          or sum by (job, instance) (rate(magpie_accept_errors_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no room for more clients: max_connections, or the limit of open files"
      - alert: MagpieAuthServiceUnreachable
        expr: >-
          sum by (job) (rate(magpie_auth_http_errors_total[5m])) > 0
          or sum by (job) (rate(magpie_auth_jwks_errors_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The web service that authenticates clients, or the one with the keys of their tokens, gives no answer that can be used"
      - alert: MagpieAccessOutdated
        expr: max by (job) (magpie_access_revision) - min by (job) (magpie_access_revision) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }} uses outdated users, rules or bans"
      - alert: MagpieCertificateExpires
        expr: |
          0 < magpie_tls_certificate_expires_seconds < time() + 14 * 86400
          or 0 < magpie_cluster_tls_certificate_expires_seconds < time() + 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 14 days"
      - alert: MagpieCertificateRejected
        expr: increase(magpie_tls_reloads_total{outcome="failed"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its new certificate, and keeps the old one"
      - alert: MagpieAuditGap
        expr: magpie_audit_lost_total > 0
        labels: {severity: warning}
        annotations:
          summary: "The audit log of {{ $labels.instance }} lacks {{ $value }} lines"
