# The alerts on missing replicas and on cluster secrets, for `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 15s
tests:
  - name: one cluster finishes a join and a rotation, and the other is stuck in both
    interval: 15s
    input_series:
      - {series: 'magpie_partitions_under_replicated{job="well",instance="a"}', values: '0x30 8x4 0x6'}
      - {series: 'magpie_partitions_under_replicated{job="stuck",instance="b"}', values: '3x40'}
      - {series: 'magpie_cluster_secret_mismatches{job="well",instance="a",state="different"}', values: '0x30 2x10'}
      - {series: 'magpie_cluster_secret_mismatches{job="well",instance="a",state="refused"}', values: '0x40'}
      - {series: 'magpie_cluster_secret_mismatches{job="stuck",instance="b",state="different"}', values: '1x40'}
      - {series: 'magpie_cluster_secret_mismatches{job="stuck",instance="b",state="refused"}', values: '0x30 1x10'}
    alert_rule_test:
      - eval_time: 9m
        alertname: MagpieUnderReplicated
        exp_alerts:
          - exp_labels: {job: stuck, severity: warning}
            exp_annotations: {summary: "Partitions of stuck with fewer replicas than its members allow: 3. Run magpie ctl alarms for the remedy"}
      - eval_time: 9m
        alertname: MagpieClusterSecretsDiffer
        exp_alerts:
          - exp_labels: {job: stuck, severity: warning}
            exp_annotations: {summary: "Nodes of stuck, or nodes that call them, have different cluster secrets. Run magpie ctl alarms, and remove no old secret"}
      - eval_time: 9m
        alertname: MagpieClusterSecretRefused
        exp_alerts:
          - exp_labels: {job: stuck, instance: b, state: refused, severity: critical}
            exp_annotations: {summary: "Nodes that refuse the cluster secret of b: 1. Run magpie ctl alarms to list them"}
