# Alerts about memory: `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 1m
tests:
  - name: a uses 81 % of its limit, and b 79 %
    interval: 1m
    input_series:
      - {series: 'magpie_memory_limit_bytes{job="magpie",instance="a"}', values: '100x5'}
      - {series: 'magpie_memory_used_bytes{job="magpie",instance="a",part="state"}', values: '60x5'}
      - {series: 'magpie_memory_used_bytes{job="magpie",instance="a",part="other"}', values: '21x5'}
      - {series: 'magpie_memory_limit_bytes{job="magpie",instance="b"}', values: '100x5'}
      - {series: 'magpie_memory_used_bytes{job="magpie",instance="b",part="state"}', values: '79x5'}
    alert_rule_test:
      - eval_time: 4m
        alertname: MagpieMemoryLow
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, part: state, severity: warning}
            exp_annotations: {summary: "a uses over 80 % of its memory limit, and the largest part is state. Raise the limit"}

  - name: a drops messages, and b only leaves them in the log
    interval: 1m
    input_series:
      - {series: 'magpie_memory_actions_total{job="magpie",instance="a",action="drop"}', values: '0+5x5'}
      - {series: 'magpie_memory_actions_total{job="magpie",instance="b",action="defer"}', values: '0+5x5'}
    alert_rule_test:
      - eval_time: 4m
        alertname: MagpieMemoryShortage
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: warning}
            exp_annotations: {summary: "a drops, refuses or slows down traffic because it is short of memory. Its log says which"}
