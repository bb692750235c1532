# The alert on a cluster whose targets have vanished, for `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 1m
tests:
  - name: one cluster loses all pods, one loses one, one restarts briefly, and one is expected but never scraped
    interval: 1m
    input_series:
      - {series: 'magpie_ready{job="gone",instance="a"}', values: '1x5 stale'}
      - {series: 'up{job="gone",instance="a"}', values: '1x5 stale'}
      - {series: 'magpie_ready{job="smaller",instance="a"}', values: '1x5 stale'}
      - {series: 'magpie_ready{job="smaller",instance="b"}', values: '1x120'}
      - {series: 'job:magpie:expected{job="smaller"}', values: '1x120'}
      - {series: 'magpie_ready{job="restarted",instance="a"}', values: '1x8 stale _ 1x120'}
      - {series: 'job:magpie:expected{job="unseen"}', values: '_x30 1x90'}
      - {series: 'up{job="another",instance="c"}', values: '1x5 stale'}
    alert_rule_test:
      - {eval_time: 7m, alertname: MagpieClusterAbsent, exp_alerts: []}
      - eval_time: 10m
        alertname: MagpieClusterAbsent
        exp_alerts:
          - exp_labels: {job: gone, severity: critical}
            exp_annotations: {summary: "No node of gone reports metrics: all are gone, down or unreachable"}
      - eval_time: 2h
        alertname: MagpieClusterAbsent
        exp_alerts:
          - exp_labels: {job: gone, severity: critical}
            exp_annotations: {summary: "No node of gone reports metrics: all are gone, down or unreachable"}
          - exp_labels: {job: unseen, severity: critical}
            exp_annotations: {summary: "No node of unseen reports metrics: all are gone, down or unreachable"}
