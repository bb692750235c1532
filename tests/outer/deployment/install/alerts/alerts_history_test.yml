# The alerts on message history, for `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 15s
tests:
  - name: node a recovers from brief failures, node b does not, and only one cluster is over its budget
    interval: 15s
    input_series:
      - {series: 'magpie_history_losses_total{job="magpie",instance="a"}', values: '0x40'}
      - {series: 'magpie_history_losses_total{job="magpie",instance="b"}', values: '0x10 1x30'}
      - {series: 'magpie_history_damaged_files_total{job="magpie",instance="a"}', values: '0x10 1x30'}
      - {series: 'magpie_history_damaged_files_total{job="magpie",instance="b"}', values: '0x40'}
      - {series: 'magpie_history_write_errors_total{job="magpie",instance="a"}', values: '0x30 1x10'}
      - {series: 'magpie_history_write_errors_total{job="magpie",instance="b"}', values: '0+75x40'}
      - {series: 'magpie_history_repair_stalled_seconds{job="magpie",instance="a",partition="1"}', values: '0x32 0+15x8'}
      - {series: 'magpie_history_repair_stalled_seconds{job="magpie",instance="b",partition="1"}', values: '0+15x40'}
      - {series: 'magpie_history_repair_stalled_seconds{job="magpie",instance="b",partition="2"}', values: '0+15x40'}
      - {series: 'magpie_history_budget_drops_total{job="magpie",instance="a"}', values: '0x10 2x30'}
      - {series: 'magpie_history_budget_drops_total{job="another",instance="c"}', values: '7x40'}
    alert_rule_test:
      - eval_time: 9m
        alertname: MagpieHistoryDamaged
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: warning}
            exp_annotations: {summary: "a has found damaged history files, and copies them from another replica. Check its disk"}
      - eval_time: 9m
        alertname: MagpieHistoryLost
        exp_alerts:
          - exp_labels: {job: magpie, instance: b, severity: critical}
            exp_annotations: {summary: "b has lost history: no replica had an intact copy. Its log names the rules"}
      - eval_time: 9m
        alertname: MagpieHistoryNotWritten
        exp_alerts:
          - exp_labels: {job: magpie, instance: b, severity: critical}
            exp_annotations: {summary: "b cannot write history, so its Raft log grows. Check its log and its disk"}
      - eval_time: 9m
        alertname: MagpieHistoryNotRepaired
        exp_alerts:
          - exp_labels: {job: magpie, instance: b, severity: warning}
            exp_annotations: {summary: "b cannot copy missing history from another replica. Start the nodes that are down, and check its free disk space"}
      - eval_time: 9m
        alertname: MagpieHistoryOverBudget
        exp_alerts:
          - exp_labels: {job: magpie, severity: warning}
            exp_annotations: {summary: "magpie drops history before the end of its retention period. Run magpie ctl history list, and raise the rule's budget"}
