# What deploy/monitoring/alerts.yml says of some clusters: `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 15s
tests:
  - name: a cluster that is well
    interval: 15s
    input_series:
      - {series: 'magpie_members{job="magpie",instance="a",state="up"}', values: '3x40'}
      - {series: 'magpie_members{job="magpie",instance="a",state="down"}', values: '0x40'}
      - {series: 'magpie_members_unreachable{job="magpie",instance="a"}', values: '0x40'}
      - {series: 'magpie_foreign_seeds{job="magpie",instance="a"}', values: '0x40'}
      - {series: 'magpie_raft_has_quorum{job="magpie",instance="a",group="p1"}', values: '1x40'}
      - {series: 'magpie_ready{job="magpie",instance="a"}', values: '1x40'}
      - {series: 'up{job="magpie",instance="a"}', values: '1x40'}
      - {series: 'up{job="another",instance="c"}', values: '0x40'}
      - {series: 'magpie_raft_has_leader{job="magpie",instance="a",group="p1"}', values: '1x40'}
      - {series: 'magpie_raft_term{job="magpie",instance="a",group="p1"}', values: '4x40'}
      - {series: 'magpie_log_space{job="magpie",instance="a",state="soft"}', values: '0x40'}
      - {series: 'magpie_access_revision{job="magpie",instance="a"}', values: '7x40'}
      - {series: 'magpie_access_revision{job="magpie",instance="b"}', values: '7x40'}
      - {series: 'magpie_tls_certificate_expires_seconds{job="magpie",instance="a"}', values: '0x40'}
      - {series: 'magpie_messages_lost_total{job="magpie",instance="a",partition="1",limit="age"}', values: '0+5x40'}
      - {series: 'magpie_tls_reloads_total{job="magpie",instance="a",outcome="failed"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 9m, alertname: MagpieNodeDown, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieSplitCluster, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieNodeUnreachable, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieNodeNotReady, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieNoLeader, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieDiskFull, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieMessagesLost, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieLeadersChange, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieAccessOutdated, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieCertificateExpires, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieCertificateRejected, exp_alerts: []}

  - name: a node is lost, and with it the majority of a group
    interval: 15s
    input_series:
      - {series: 'magpie_members{job="magpie",instance="a",state="down"}', values: '0x8 1x30'}
      - {series: 'magpie_ready{job="magpie",instance="a"}', values: '1x8 0x30'}
      - {series: 'magpie_raft_has_leader{job="magpie",instance="a",group="p1"}', values: '1x8 0x30'}
      - {series: 'magpie_raft_has_leader{job="magpie",instance="b",group="p1"}', values: '1x8 0x30'}
      - {series: 'magpie_raft_has_leader{job="magpie",instance="a",group="p2"}', values: '0x40'}
      - {series: 'magpie_raft_has_leader{job="magpie",instance="b",group="p2"}', values: '1x40'}
    alert_rule_test:
      - eval_time: 6m
        alertname: MagpieNodeDown
        exp_alerts:
          - exp_labels: {job: magpie, severity: critical}
            exp_annotations: {summary: "Nodes down or unreachable in magpie: 1. Run magpie ctl nodes to list them"}
      - eval_time: 6m
        alertname: MagpieNodeNotReady
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: critical}
            exp_annotations: {summary: "a is not ready and refuses clients. Its /readyz gives the reason"}
      - eval_time: 6m
        alertname: MagpieNoLeader
        exp_alerts:
          - exp_labels: {job: magpie, group: p1, severity: critical}
            exp_annotations: {summary: "Raft group p1 has no leader or no quorum and accepts no writes"}

  - name: two of three nodes die at once, and the last one still records them as up and itself as leader
    interval: 15s
    input_series:
      - {series: 'magpie_members{job="magpie",instance="a",state="down"}', values: '0x40'}
      - {series: 'magpie_members_unreachable{job="magpie",instance="a"}', values: '0x8 2x30'}
      - {series: 'magpie_raft_has_leader{job="magpie",instance="a",group="p1"}', values: '1x40'}
      - {series: 'magpie_raft_has_quorum{job="magpie",instance="a",group="p1"}', values: '1x8 0x30'}
    alert_rule_test:
      - eval_time: 6m
        alertname: MagpieNodeDown
        exp_alerts:
          - exp_labels: {job: magpie, severity: critical}
            exp_annotations: {summary: "Nodes down or unreachable in magpie: 2. Run magpie ctl nodes to list them"}
      - eval_time: 6m
        alertname: MagpieNoLeader
        exp_alerts:
          - exp_labels: {job: magpie, group: p1, severity: critical}
            exp_annotations: {summary: "Raft group p1 has no leader or no quorum and accepts no writes"}

  - name: partitions lose their majority, and an outbox fills up
    interval: 15s
    input_series:
      - {series: 'magpie_partitions_unavailable{job="magpie",instance="a"}', values: '0x8 10x30'}
      - {series: 'magpie_outbox_used_ratio{job="magpie",instance="a",group="1"}', values: '0x8 0.6x30'}
      - {series: 'magpie_outbox_used_ratio{job="magpie",instance="a",group="2"}', values: '0.4x40'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MagpiePartitionsUnavailable, exp_alerts: []}
      - eval_time: 6m
        alertname: MagpiePartitionsUnavailable
        exp_alerts:
          - exp_labels: {job: magpie, severity: critical}
            exp_annotations: {summary: "Partitions without a majority in magpie: 10. The requests that need them fail. Start the nodes that are down"}
      - eval_time: 6m
        alertname: MagpieOutboxHalfFull
        exp_alerts:
          - exp_labels: {job: magpie, group: "1", severity: critical}
            exp_annotations: {summary: "Wills and events of partition 1 fill half of cluster.outbox_bytes_max. Start the nodes that are down, or raise that limit"}

  - name: a seed belongs to another cluster
    interval: 15s
    input_series:
      - {series: 'magpie_foreign_seeds{job="magpie",instance="a"}', values: '0x8 1x30'}
    alert_rule_test:
      - eval_time: 6m
        alertname: MagpieSplitCluster
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: critical}
            exp_annotations: {summary: "a has seeds that belong to another cluster (split brain). Run magpie ctl status for the remedy"}

  - name: the only node is gone
    interval: 15s
    input_series:
      - {series: 'magpie_ready{job="magpie",instance="a"}', values: '1x8 stale'}
      - {series: 'up{job="magpie",instance="a"}', values: '1x8 0x30'}
    alert_rule_test:
      - eval_time: 6m
        alertname: MagpieNodeUnreachable
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: critical}
            exp_annotations: {summary: "a cannot be scraped: the node is down or unreachable"}

  - name: counters that appear with their first event
    interval: 15s
    input_series:
      - {series: 'magpie_messages_lost_total{job="magpie",instance="a",partition="3",limit="room"}', values: '_x20 12x60'}
      - {series: 'magpie_session_messages_lost_total{job="magpie",instance="a"}', values: '_x20 12x60'}
    alert_rule_test:
      - eval_time: 7m
        alertname: MagpieMessagesLost
        exp_alerts:
          - exp_labels: {job: magpie, partition: "3", severity: critical}
            exp_annotations: {summary: "Partition 3 dropped queued messages. Raise cluster.message_hold_bytes"}
      - eval_time: 7m
        alertname: MagpieSessionMessagesLost
        exp_alerts:
          - exp_labels: {job: magpie, severity: warning}
            exp_annotations: {summary: "Sessions lost queued messages to cluster.session_bytes_max or another limit. Run magpie ctl sessions show CLIENT for the count"}
      - {eval_time: 18m, alertname: MagpieMessagesLost, exp_alerts: []}

  - name: a slow disk, a certificate that ends, rules that differ
    interval: 15s
    input_series:
      - {series: 'magpie_log_fsync_seconds_bucket{job="magpie",instance="a",le="0.1"}', values: '0+95x80'}
      - {series: 'magpie_log_fsync_seconds_bucket{job="magpie",instance="a",le="0.5"}', values: '0+100x80'}
      - {series: 'magpie_log_fsync_seconds_bucket{job="magpie",instance="a",le="+Inf"}', values: '0+100x80'}
      - {series: 'magpie_tls_certificate_expires_seconds{job="magpie",instance="a"}', values: '864000x80'}
      - {series: 'magpie_listener_certificate_expires_seconds{job="magpie",instance="b",listener="own"}', values: '864000x80'}
      - {series: 'magpie_listener_crl_next_update_seconds{job="magpie",instance="a",listener="old"}', values: '60x80'}
      - {series: 'magpie_listener_crl_next_update_seconds{job="magpie",instance="a",listener="new"}', values: '864000x80'}
      - {series: 'magpie_access_revision{job="magpie",instance="a"}', values: '7x80'}
      - {series: 'magpie_access_revision{job="magpie",instance="b"}', values: '6x80'}
    alert_rule_test:
      - eval_time: 15m
        alertname: MagpieRevocationListOutdated
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, listener: old, severity: warning}
            exp_annotations: {summary: "A revocation list of the listener old on a is outdated. Get a new one from its CA"}
      - eval_time: 15m
        alertname: MagpieSlowDisk
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: warning}
            exp_annotations: {summary: "The p99 fsync latency on a is 420ms, which delays acknowledgements"}
      - eval_time: 15m
        alertname: MagpieCertificateExpires
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: warning}
            exp_annotations: {summary: "A TLS certificate of a expires within 14 days"}
          - exp_labels: {job: magpie, instance: b, listener: own, severity: warning}
            exp_annotations: {summary: "A TLS certificate of b expires within 14 days"}
      - eval_time: 15m
        alertname: MagpieAccessOutdated
        exp_alerts:
          - exp_labels: {job: magpie, severity: warning}
            exp_annotations: {summary: "A node of magpie uses outdated users, ACL rules or bans"}

  - name: one partition nears a limit
    interval: 1m
    input_series:
      - {series: 'magpie_limit_used_ratio{job="magpie",instance="a",group="0",setting="keys_max"}', values: '0.79x5 0.85x5'}
      - {series: 'magpie_limit_used_ratio{job="magpie",instance="b",group="1",setting="keys_max"}', values: '0.5x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: MagpieLimitNearlyReached, exp_alerts: []}
      - eval_time: 8m
        alertname: MagpieLimitNearlyReached
        exp_alerts:
          - exp_labels: {job: magpie, setting: keys_max, severity: warning}
            exp_annotations: {summary: "A partition has used 85% of its share of cluster.keys_max. Raise that limit with magpie ctl settings set"}

  - name: one rewrite of the store fails on a, and every one on b
    interval: 1m
    input_series:
      - {series: 'magpie_store_rewrites_failed_total{job="magpie",instance="a"}', values: '0x5 1x60'}
      - {series: 'magpie_store_rewrites_failed_total{job="magpie",instance="b"}', values: '0+1x65'}
    alert_rule_test:
      - eval_time: 60m
        alertname: MagpieStoreNotRewritten
        exp_alerts:
          - exp_labels: {job: magpie, instance: b, severity: warning}
            exp_annotations: {summary: "b cannot compact its store, which keeps growing. Check the node's log"}

  - name: a member of a shared subscription stalls for a minute on a, and for good on b
    interval: 1m
    input_series:
      - {series: 'magpie_share_stalled_members{job="magpie",instance="a"}', values: '0x8 1 1'}
      - {series: 'magpie_share_stalled_members{job="magpie",instance="b"}', values: '0x4 1x5'}
    alert_rule_test:
      - eval_time: 10m
        alertname: MagpieShareMemberStalled
        exp_alerts:
          - exp_labels: {job: magpie, instance: b, severity: warning}
            exp_annotations: {summary: "Members of shared subscriptions on b acknowledge nothing: 1. Run magpie ctl alarms to list them"}

  - name: two devices use one client id on node b
    interval: 1m
    input_series:
      - {series: 'magpie_client_id_conflicts_total{job="magpie",instance="a"}', values: '7x10'}
      - {series: 'magpie_client_id_conflicts_total{job="magpie",instance="b"}', values: '0x5 1+3x4'}
    alert_rule_test:
      - eval_time: 10m
        alertname: MagpieClientIdConflict
        exp_alerts:
          - exp_labels: {job: magpie, instance: b, severity: warning}
            exp_annotations: {summary: "Several devices use one client id on b, and keep disconnecting each other. Run magpie ctl alarms to list the ids"}

  - name: a client resends a message over a limit to node b
    interval: 1m
    input_series:
      - {series: 'magpie_over_limit_resends_total{job="magpie",instance="a"}', values: '7x10'}
      - {series: 'magpie_over_limit_resends_total{job="magpie",instance="b"}', values: '0x5 1+3x4'}
    alert_rule_test:
      - eval_time: 10m
        alertname: MagpieOverLimitResends
        exp_alerts:
          - exp_labels: {job: magpie, instance: b, severity: warning}
            exp_annotations: {summary: "b keeps disconnecting MQTT 3 clients that resend a message over a limit. Run magpie ctl alarms to list the clients, topics and limits"}

  - name: groups depend on zone a, and on zone b only while replicas move
    interval: 1m
    input_series:
      - {series: 'magpie_zone_dependent_groups{job="magpie",instance="a",zone="a"}', values: '3x30'}
      - {series: 'magpie_zone_dependent_groups{job="magpie",instance="b",zone="a"}', values: '3x30'}
      - {series: 'magpie_zone_dependent_groups{job="magpie",instance="a",zone="b"}', values: '0x10 2x10 0x10'}
    alert_rule_test:
      - eval_time: 20m
        alertname: MagpieZoneCritical
        exp_alerts:
          - exp_labels: {severity: warning, job: magpie, zone: a}
            exp_annotations:
              summary: "Raft groups that the loss of zone a would stop: 3. Run magpie ctl alarms for the remedy"
  - name: one sink is healthy, one fills its budget and is suspended, and one rejects messages and is paused
    interval: 1m
    input_series:
      - {series: 'magpie_sink_backlog_bytes{job="m",instance="a",sink="good"}', values: '10x20'}
      - {series: 'magpie_sink_budget_bytes{job="m",instance="a",sink="good"}', values: '1000x20'}
      - {series: 'magpie_sink_backlog_bytes{job="m",instance="a",sink="down"}', values: '0+100x20'}
      - {series: 'magpie_sink_budget_bytes{job="m",instance="a",sink="down"}', values: '1000x20'}
      - {series: 'magpie_sink_budget_bytes{job="m",instance="b",sink="down"}', values: '0x20'}
      - {series: 'magpie_sink_suspended{job="m",instance="a",sink="down"}', values: '0x10 1x9'}
      - {series: 'magpie_sink_dead_letters_total{job="m",instance="b",sink="strict"}', values: '0x3 100x16'}
      - {series: 'magpie_sink_paused{job="m",instance="a",sink="strict"}', values: '0x3 1x16'}
    alert_rule_test:
      - {eval_time: 4m, alertname: MagpieSinkBehind, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieSinkSuspended, exp_alerts: []}
      - eval_time: 12m
        alertname: MagpieSinkBehind
        exp_alerts:
          - exp_labels: {job: m, sink: down, severity: warning}
            exp_annotations: {summary: "Sink down is more than 5 minutes behind, or has used half of its budget"}
      - eval_time: 12m
        alertname: MagpieSinkSuspended
        exp_alerts:
          - exp_labels: {job: m, sink: down, severity: critical}
            exp_annotations: {summary: "Sink down has exceeded its budget and misses messages. Repair the receiver, then run magpie ctl sink resume"}
      - eval_time: 12m
        alertname: MagpieSinkPaused
        exp_alerts:
          - exp_labels: {job: m, sink: strict, severity: warning}
            exp_annotations: {summary: "Sink strict is paused, or its receiver refuses it. magpie ctl sink list shows why"}
      - eval_time: 12m
        alertname: MagpieSinkDeadLetters
        exp_alerts:
          - exp_labels: {job: m, sink: strict, severity: warning}
            exp_annotations: {summary: "The receiver of sink strict rejects messages. Read its dead-letter topic"}

  - name: nodes of one release differ in a shared setting, and those of two releases only in their digests
    interval: 1m
    input_series:
      - {series: 'magpie_shared_settings_digest{job="m",instance="a",release="0.5.0"}', values: '1x20'}
      - {series: 'magpie_shared_settings_digest{job="m",instance="b",release="0.5.0"}', values: '2x20'}
      - {series: 'magpie_shared_settings_digest{job="n",instance="c",release="0.5.0"}', values: '1x20'}
      - {series: 'magpie_shared_settings_digest{job="n",instance="d",release="0.6.0"}', values: '2x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: MagpieSettingsDiffer
        exp_alerts:
          - exp_labels: {job: m, severity: critical}
            exp_annotations: {summary: "Nodes of m differ in settings that must be equal. Run magpie ctl alarms to list them"}

  - name: the publish check fails on a, and b lacks its settings
    interval: 1m
    input_series:
      - {series: 'magpie_publish_checks_total{job="m",instance="a",result="allowed"}', values: '0+9x20'}
      - {series: 'magpie_publish_checks_total{job="m",instance="a",result="failed"}', values: '0x18 3x2'}
      - {series: 'magpie_settings_digest{job="m",instance="a"}', values: '77x20'}
      - {series: 'magpie_settings_digest{job="m",instance="b"}', values: '0x20'}
    alert_rule_test:
      - {eval_time: 10m, alertname: MagpiePublishCheckFailing, exp_alerts: []}
      - {eval_time: 10m, alertname: MagpieSettingsDiffer, exp_alerts: []}
      - eval_time: 20m
        alertname: MagpiePublishCheckFailing
        exp_alerts:
          - exp_labels: {job: m, instance: a, result: failed, severity: critical}
            exp_annotations: {summary: "The service of publish_check gives a no valid answer for some messages. The node's log has the cause"}
      - eval_time: 20m
        alertname: MagpieSettingsDiffer
        exp_alerts:
          - exp_labels: {job: m, severity: critical}
            exp_annotations: {summary: "Nodes of m differ in settings that must be equal. Run magpie ctl alarms to list them"}

  - name: a node reaches another only through the third
    interval: 1m
    input_series:
      - {series: 'magpie_members_relayed{job="magpie",instance="a"}', values: '1x10'}
      - {series: 'magpie_members_relayed{job="magpie",instance="c"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 6m
        alertname: MagpiePartialPartition
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: warning}
            exp_annotations: {summary: "Nodes that a reaches only through a third one: 1. Run magpie ctl alarms, and check the network"}

  - name: a link is broken, and a node keeps crashing
    interval: 30s
    input_series:
      - {series: 'magpie_links_broken{job="m",instance="a"}', values: '1x10'}
      - {series: 'magpie_member_slow{job="m",instance="a",member="b",cause="crashes"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: MagpieLinkBroken
        exp_alerts:
          - exp_labels: {job: m, instance: a, severity: critical}
            exp_annotations: {summary: "Links of a that work in only one direction or only for small packets: 1. Run magpie ctl alarms, and check the firewall and the MTU"}
      - eval_time: 4m
        alertname: MagpieCrashLoop
        exp_alerts:
          - exp_labels: {job: m, member: b, severity: warning}
            exp_annotations: {summary: "b keeps crashing. Check its log and its memory limit"}
      - {eval_time: 4m, alertname: MagpieNodeSlow, exp_alerts: []}

  - name: a node that is set aside raises one alert until it returns
    interval: 30s
    input_series:
      - {series: 'magpie_member_slow{job="m",instance="a",member="b",cause="disk"}', values: '1x10 0x10'}
      - {series: 'magpie_member_slow{job="m",instance="b",member="b",cause="disk"}', values: '1x10 0x10'}
      - {series: 'magpie_member_slow{job="m",instance="a",member="b",cause="cpu"}', values: '0x20'}
      - {series: 'magpie_node_set_aside{job="m",instance="b"}', values: '1x10 0x10'}
      - {series: 'magpie_ready{job="m",instance="b"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 4m
        alertname: MagpieNodeSlow
        exp_alerts:
          - exp_labels: {job: m, member: b, cause: disk, severity: warning}
            exp_annotations: {summary: "b is much slower than the other nodes (disk). Run magpie ctl alarms for the remedy"}
      - {eval_time: 4m, alertname: MagpieNodeNotReady, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieNodeSlow, exp_alerts: []}
      - eval_time: 9m
        alertname: MagpieNodeNotReady
        exp_alerts:
          - exp_labels: {job: m, instance: b, severity: critical}
            exp_annotations: {summary: "b is not ready and refuses clients. Its /readyz gives the reason"}
  - name: a messenger in trouble
    interval: 1m
    input_series:
      - {series: 'magpie_history_requests_total{job="magpie",instance="a",outcome="ok"}', values: '0+90x30'}
      - {series: 'magpie_history_requests_total{job="magpie",instance="a",outcome="unavailable"}', values: '0x10 0+10x20'}
      - {series: 'magpie_history_request_duration_seconds_bucket{job="magpie",instance="a",kind="chats",le="2.5"}', values: '0+90x30'}
      - {series: 'magpie_history_request_duration_seconds_bucket{job="magpie",instance="a",kind="chats",le="10"}', values: '0+100x30'}
      - {series: 'magpie_history_request_duration_seconds_bucket{job="magpie",instance="a",kind="chats",le="+Inf"}', values: '0+100x30'}
      - {series: 'magpie_push_lag_seconds{job="magpie",instance="a",partition="0"}', values: '0 40 0x8 40x20'}
      - {series: 'magpie_memberships_refused_total{job="magpie",instance="a"}', values: '0x25 1x5'}
    alert_rule_test:
      - {eval_time: 9m, alertname: MagpieHistoryRequestsFailing, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieSlowHistoryRequests, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpiePushLagging, exp_alerts: []}
      - {eval_time: 9m, alertname: MagpieMembershipsRefused, exp_alerts: []}
      - eval_time: 30m
        alertname: MagpieHistoryRequestsFailing
        exp_alerts:
          - exp_labels: {job: magpie, severity: critical}
            exp_annotations: {summary: "10% of the requests for history and chats fail in magpie. Run magpie ctl status"}
      - eval_time: 30m
        alertname: MagpieSlowHistoryRequests
        exp_alerts:
          - exp_labels: {job: magpie, kind: chats, severity: warning}
            exp_annotations: {summary: "Requests of the kind chats take over 2.5 s in magpie. Check the nodes' disks and CPU, and history.concurrent_reads"}
      - eval_time: 30m
        alertname: MagpiePushLagging
        exp_alerts:
          - exp_labels: {job: magpie, severity: warning}
            exp_annotations: {summary: "The push events of magpie are over 30 s late. Run magpie ctl status, and look for a partition without a leader or a busy node"}
      - eval_time: 30m
        alertname: MagpieMembershipsRefused
        exp_alerts:
          - exp_labels: {job: magpie, severity: warning}
            exp_annotations: {summary: "Users of magpie cannot join groups. Run magpie ctl alarms for the limit, and the user if it is one user's"}
