# The alerts on payload files and on the size of the disk, for `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 15s
tests:
  - name: node a is healthy, b has repaired its files, and c has lost messages and has a small disk
    interval: 15s
    input_series:
      - {series: 'magpie_messages_repaired_total{job="magpie",instance="a"}', values: '0x40'}
      - {series: 'magpie_messages_repaired_total{job="magpie",instance="b"}', values: '0x10 5x30'}
      - {series: 'magpie_payload_files_damaged{job="magpie",instance="a",partition="1"}', values: '0x40'}
      - {series: 'magpie_payload_files_damaged{job="magpie",instance="c",partition="1"}', values: '0x10 1x30'}
      - {series: 'magpie_messages_lost_total{job="magpie",instance="a",partition="0",limit="damage"}', values: '0x40'}
      - {series: 'magpie_messages_lost_total{job="magpie",instance="a",partition="0",limit="age"}', values: '0+1x40'}
      - {series: 'magpie_messages_lost_total{job="magpie",instance="c",partition="1",limit="damage"}', values: '0x20 2x20'}
      - {series: 'magpie_disk_needed_bytes{job="magpie",instance="a"}', values: '55x40'}
      - {series: 'magpie_disk_size_bytes{job="magpie",instance="a"}', values: '100x40'}
      - {series: 'magpie_disk_needed_bytes{job="magpie",instance="c"}', values: '55x40'}
      - {series: 'magpie_disk_size_bytes{job="magpie",instance="c"}', values: '20x40'}
    alert_rule_test:
      - eval_time: 9m
        alertname: MagpieMessagesDamaged
        exp_alerts:
          - exp_labels: {job: magpie, partition: "1", severity: critical}
            exp_annotations: {summary: "Partition 1 lost queued messages: no replica had an intact copy. Check the disks"}
      - eval_time: 9m
        alertname: MagpiePayloadFileDamaged
        exp_alerts:
          - exp_labels: {job: magpie, instance: b, severity: warning}
            exp_annotations: {summary: "b has found damaged queued messages. Check its disk, and start the nodes that are down"}
          - exp_labels: {job: magpie, instance: c, severity: warning}
            exp_annotations: {summary: "c has found damaged queued messages. Check its disk, and start the nodes that are down"}
      - eval_time: 9m
        alertname: MagpieLimitsExceedDisk
        exp_alerts:
          - exp_labels: {job: magpie, instance: c, severity: warning}
            exp_annotations: {summary: "The limits of c allow more data than its disk holds. Run magpie ctl alarms for values that fit"}
