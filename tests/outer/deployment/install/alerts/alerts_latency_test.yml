# The alerts on the latency of clients, for `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 1m
tests:
  - name: publishes are fast on node a, slow on b, slow for two minutes on c, and absent on d
    interval: 1m
    input_series:
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="a",le="0.5"}', values: '0+995x30'}
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="a",le="1"}', values: '0+1000x30'}
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="a",le="+Inf"}', values: '0+1000x30'}
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="b",le="0.5"}', values: '0+980x30'}
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="b",le="1"}', values: '0+1000x30'}
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="b",le="+Inf"}', values: '0+1000x30'}
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="c",le="0.5"}', values: '0+1000x8 8000 8000+1000x20'}
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="c",le="1"}', values: '0+1000x30'}
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="c",le="+Inf"}', values: '0+1000x30'}
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="d",le="0.5"}', values: '0x30'}
      - {series: 'magpie_publish_duration_seconds_bucket{job="magpie",instance="d",le="+Inf"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 9m, alertname: MagpieSlowPublishes, exp_alerts: []}
      - eval_time: 13m
        alertname: MagpieSlowPublishes
        exp_alerts: &slow
          - exp_labels: {job: magpie, instance: b, severity: warning}
            exp_annotations: {summary: "The p99 publish latency on b is 750ms. Check the disks, the network, the CPU and the publish check"}
      - {eval_time: 20m, alertname: MagpieSlowPublishes, exp_alerts: *slow}
  - name: connects are fast on node a, and slow on b
    interval: 1m
    input_series:
      - {series: 'magpie_connect_duration_seconds_bucket{job="magpie",instance="a",le="1"}', values: '0+50x30'}
      - {series: 'magpie_connect_duration_seconds_bucket{job="magpie",instance="a",le="2.5"}', values: '0+100x30'}
      - {series: 'magpie_connect_duration_seconds_bucket{job="magpie",instance="a",le="+Inf"}', values: '0+100x30'}
      - {series: 'magpie_connect_duration_seconds_bucket{job="magpie",instance="b",le="2.5"}', values: '0+98x30'}
      - {series: 'magpie_connect_duration_seconds_bucket{job="magpie",instance="b",le="5"}', values: '0+100x30'}
      - {series: 'magpie_connect_duration_seconds_bucket{job="magpie",instance="b",le="+Inf"}', values: '0+100x30'}
    alert_rule_test:
      - {eval_time: 9m, alertname: MagpieSlowConnects, exp_alerts: []}
      - eval_time: 13m
        alertname: MagpieSlowConnects
        exp_alerts:
          - exp_labels: {job: magpie, instance: b, severity: warning}
            exp_annotations: {summary: "The p99 connect latency on b is 3.75s. Check the authenticators, the CPU and the other nodes"}
