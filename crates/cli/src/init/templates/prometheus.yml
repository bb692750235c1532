# Prometheus for a MagpieMQ cluster. To use an existing Prometheus, copy the rule file and the job into its configuration.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

# Prometheus only displays alerts. An Alertmanager at this address sends the notifications.
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["localhost:9093"]

rule_files: [magpie-alerts.yml]

scrape_configs:
  - job_name: magpie
    scheme: https
    tls_config: {@TLS@}
    static_configs:
      - targets: @TARGETS@
