# Alerts about clocks and cluster time: `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 1m
tests:
  - name: the clock of a is behind, and that of b is within a second
    interval: 1m
    input_series:
      - {series: 'magpie_clock_offset_seconds{job="magpie",instance="a"}', values: '-60x5'}
      - {series: 'magpie_clock_offset_seconds{job="magpie",instance="b"}', values: '0.5x5'}
    alert_rule_test:
      - eval_time: 4m
        alertname: MagpieWrongClock
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: warning}
            exp_annotations: {summary: "The system clock of a differs from cluster time by 1m 0s. Check its time synchronization (NTP)"}

  - name: a jump back raises one alert at once
    interval: 1m
    input_series:
      - {series: 'magpie_clock_held_jump_seconds{job="magpie",instance="a"}', values: '0 -60'}
      - {series: 'magpie_clock_held_jump_seconds{job="magpie",instance="b"}', values: '0 -60'}
    alert_rule_test:
      - {eval_time: 0m, alertname: MagpieClockJumped, exp_alerts: []}
      - eval_time: 1m
        alertname: MagpieClockJumped
        exp_alerts:
          - exp_labels: {job: magpie, severity: critical}
            exp_annotations: {summary: "The time of magpie has jumped by 1m 0s. If the clocks are wrong, correct them within cluster.clock_hold"}

  - name: a serves without an agreed time, and b still waits for its cluster
    interval: 1m
    input_series:
      - {series: 'magpie_clock_agreed{job="magpie",instance="a"}', values: '0x5'}
      - {series: 'magpie_clock_agreed{job="magpie",instance="b"}', values: '0x5'}
      - {series: 'magpie_ready{job="magpie",instance="a"}', values: '1x5'}
      - {series: 'magpie_ready{job="magpie",instance="b"}', values: '0x5'}
    alert_rule_test:
      - eval_time: 4m
        alertname: MagpieClocksDisagree
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: critical}
            exp_annotations: {summary: "a finds no majority of clocks that agree, so it deletes no expired message and publishes no scheduled message. Check NTP on all nodes"}
