# The alerts on deleted files, for `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 15s
tests:
  - name: node a has saved its files at the second attempt, and the directory of node b is still moved
    interval: 15s
    input_series:
      - {series: 'magpie_files_deleted_total{job="magpie",instance="a"}', values: '0x4 3x36'}
      - {series: 'magpie_files_deleted_total{job="magpie",instance="b"}', values: '0x40'}
      - {series: 'magpie_files_unsaved_total{job="magpie",instance="a"}', values: '0x4 1x36'}
      - {series: 'magpie_files_unsaved_total{job="magpie",instance="b"}', values: '0+3x40'}
    alert_rule_test:
      - eval_time: 9m
        alertname: MagpieFilesDeleted
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: critical}
            exp_annotations: {summary: "A program deletes or replaces files of a. Stop it; the node's log names the files"}
      - eval_time: 9m
        alertname: MagpieFilesUnsaved
        exp_alerts:
          - exp_labels: {job: magpie, instance: b, severity: critical}
            exp_annotations: {summary: "b cannot save a missing file. Keep it running, take a backup, and read its log"}
