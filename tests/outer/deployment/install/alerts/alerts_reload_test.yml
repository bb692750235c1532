# Alerts about reloads, and about failures that repeat more slowly than a short window: `promtool test rules`.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 1m
tests:
  - name: a secret stays unusable on a, and a certificate lacks its key for a moment on b
    interval: 1m
    input_series:
      - {series: 'magpie_reload_failed{job="magpie",instance="a",setting="api_token_file"}', values: '0 1x200'}
      - {series: 'magpie_reload_failed{job="magpie",instance="b",setting="tls_key"}', values: '0x178 1 1'}
      - {series: 'magpie_reload_failed{job="magpie",instance="b",setting="auth.jwks"}', values: '1x200'}
    alert_rule_test:
      - eval_time: 180m
        alertname: MagpieReloadFailed
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, setting: api_token_file, severity: warning}
            exp_annotations: {summary: "a could not reload api_token_file and still uses its previous value. Its log has the cause"}

  - name: the key set fails every 10 minutes in slow, once in once, and has recovered in recovered
    interval: 1m
    input_series:
      - {series: 'magpie_auth_jwks_errors_total{job="slow",instance="a"}', values: '0x9 1x9 2x9 3x9 4x9 5x9'}
      - {series: 'magpie_auth_jwks_errors_total{job="once",instance="a"}', values: '0x19 1x39'}
      - {series: 'magpie_auth_jwks_errors_total{job="recovered",instance="a"}', values: '0x14 1+1x4 5x39'}
      - {series: 'magpie_reload_failed{job="recovered",instance="a",setting="auth.jwks"}', values: '0x14 1x4 0x39'}
    alert_rule_test:
      - &slow
        eval_time: 26m
        alertname: MagpieAuthServiceUnreachable
        exp_alerts:
          - exp_labels: {job: slow, severity: warning}
            exp_annotations: {summary: "The HTTP authenticator or the JWKS endpoint is unreachable or returns invalid responses"}
      - {<<: *slow, eval_time: 39m}
      - {<<: *slow, eval_time: 49m}

  - name: a login every 10 minutes fails in slow, and many fail within a minute in once
    interval: 1m
    input_series:
      - {series: 'magpie_auth_http_errors_total{job="slow",instance="a"}', values: '0x9 1x9 2x9 3x9 4x9 5x9'}
      - {series: 'magpie_auth_http_errors_total{job="once",instance="a"}', values: '0x19 50x39'}
    alert_rule_test:
      - {<<: *slow, eval_time: 39m}
      - {<<: *slow, eval_time: 49m}

  - name: every rewrite of a large store fails on a, one an hour; on b, a later one succeeds
    interval: 1m
    input_series:
      - {series: 'magpie_store_rewrites_failed_total{job="magpie",instance="a"}', values: '0x59 1x59 2x59 3x59'}
      - {series: 'magpie_store_rewrites_total{job="magpie",instance="a"}', values: '4x239'}
      - {series: 'magpie_store_rewrites_failed_total{job="magpie",instance="b"}', values: '0x59 1x59 2x119'}
      - {series: 'magpie_store_rewrites_total{job="magpie",instance="b"}', values: '4x179 5x59'}
    alert_rule_test:
      - eval_time: 200m
        alertname: MagpieStoreNotRewritten
        exp_alerts:
          - exp_labels: {job: magpie, instance: a, severity: warning}
            exp_annotations: {summary: "a cannot compact its store, which keeps growing. Check the node's log"}
