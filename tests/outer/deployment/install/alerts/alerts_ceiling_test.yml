# Alerts about the ceiling for replicated state: `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 1m
tests:
  - name: one cluster fills a partition and refuses requests, and another does not
    interval: 1m
    input_series:
      - {series: 'magpie_replica_memory_used_ratio{job="full",instance="a",group="0"}', values: '1x5'}
      - {series: 'magpie_replica_memory_used_ratio{job="full",instance="a",group="1"}', values: '0.1x5'}
      - {series: 'magpie_replica_memory_used_ratio{job="calm",instance="b",group="0"}', values: '0.79x5'}
      - {series: 'magpie_memory_refusals_total{job="full",instance="a",ceiling="state"}', values: '0+5x5'}
      - {series: 'magpie_memory_refusals_total{job="calm",instance="b",ceiling="state"}', values: '5x5'}
    alert_rule_test:
      - eval_time: 4m
        alertname: MagpieMemoryCeiling
        exp_alerts:
          - exp_labels: {job: full, severity: warning}
            exp_annotations: {summary: "A partition of full has used 100% of its share of memory. Run magpie ctl alarms to see what takes it"}
      - eval_time: 4m
        alertname: MagpieMemoryRefusals
        exp_alerts:
          - exp_labels: {job: full, severity: warning}
            exp_annotations: {summary: "full refuses to store more for lack of memory. Remove data, raise memory_max, or add nodes"}
