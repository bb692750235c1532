# The alerts on the margin of a cluster and on replicas that fit nowhere, for `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 1m
tests:
  - name: one cluster rebuilds a node, one has no space for that, and one is a single node
    interval: 1m
    input_series:
      - {series: 'magpie_failures_tolerated{job="well",instance="a"}', values: '0x20 1x50'}
      - {series: 'magpie_replication_factor{job="well",instance="a"}', values: '3x70'}
      - {series: 'magpie_members{job="well",instance="a",state="up"}', values: '3x70'}
      - {series: 'magpie_replicas_pending{job="well",instance="a",state="down"}', values: '6x70'}
      - {series: 'magpie_failures_tolerated{job="full",instance="b"}', values: '0x70'}
      - {series: 'magpie_replication_factor{job="full",instance="b"}', values: '3x70'}
      - {series: 'magpie_members{job="full",instance="b",state="up"}', values: '2x70'}
      - {series: 'magpie_members{job="full",instance="b",state="down"}', values: '1x70'}
      - {series: 'magpie_replicas_pending{job="full",instance="b",state="unplaced"}', values: '2x70'}
      - {series: 'magpie_failures_tolerated{job="single",instance="c"}', values: '0x70'}
      - {series: 'magpie_replication_factor{job="single",instance="c"}', values: '3x70'}
      - {series: 'magpie_members{job="single",instance="c",state="up"}', values: '1x70'}
    alert_rule_test:
      - eval_time: 65m
        alertname: MagpieNoFailureTolerated
        exp_alerts:
          - exp_labels: {job: full, severity: warning}
            exp_annotations: {summary: "One more failure would stop a Raft group of full. Run magpie ctl status to see why no rebuild has ended this"}
      - eval_time: 10m
        alertname: MagpieReplicasUnplaced
        exp_alerts:
          - exp_labels: {job: full, severity: warning}
            exp_annotations: {summary: "Replicas of full that fit on no node: 2. Run magpie ctl alarms for the remedy"}
