# The alerts on backups, for `promtool test rules`. They span days, so they have a file with a longer evaluation interval.
rule_files:
  - ../../../../../deploy/monitoring/alerts.yml
evaluation_interval: 10m
tests:
  - name: one cluster is backed up daily, one stopped after its first backup, and one never was
    interval: 2m
    input_series:
      - {series: 'magpie_backup_last_timestamp_seconds{job="daily",instance="a"}', values: '60x720 86400x720 172800x60'}
      - {series: 'magpie_backup_last_timestamp_seconds{job="stopped",instance="b"}', values: '60x1500'}
      - {series: 'magpie_backup_last_timestamp_seconds{job="never",instance="c"}', values: '0x1500'}
    alert_rule_test:
      - {eval_time: 25h, alertname: MagpieBackupOld, exp_alerts: []}
      - {eval_time: 25h, alertname: MagpieNoBackup, exp_alerts: []}
      - eval_time: 49h
        alertname: MagpieBackupOld
        exp_alerts:
          - exp_labels: {job: stopped, severity: warning}
            exp_annotations: {summary: "The last backup of stopped is 2d 0h 59m 0s old. Check the job that runs magpie ctl backup"}
      - eval_time: 49h
        alertname: MagpieNoBackup
        exp_alerts:
          - exp_labels: {job: never, severity: warning}
            exp_annotations: {summary: "never has never been backed up. Schedule magpie ctl backup"}
  - name: a recorded limit replaces the default for its own cluster only
    interval: 2m
    input_series:
      - {series: 'magpie_backup_last_timestamp_seconds{job="hourly",instance="a"}', values: '60x900'}
      - {series: 'job:magpie:backup_max_age_seconds{job="hourly"}', values: '10800x900'}
      - {series: 'magpie_backup_last_timestamp_seconds{job="weekly",instance="b"}', values: '60x900'}
      - {series: 'job:magpie:backup_max_age_seconds{job="weekly"}', values: '612000x900'}
      - {series: 'magpie_backup_last_timestamp_seconds{job="daily",instance="c"}', values: '60x900'}
    alert_rule_test:
      - {eval_time: 3h, alertname: MagpieBackupOld, exp_alerts: []}
      - eval_time: 4h
        alertname: MagpieBackupOld
        exp_alerts:
          - exp_labels: {job: hourly, severity: warning}
            exp_annotations: {summary: "The last backup of hourly is 3h 59m 0s old. Check the job that runs magpie ctl backup"}
      - eval_time: 27h
        alertname: MagpieBackupOld
        exp_alerts:
          - exp_labels: {job: hourly, severity: warning}
            exp_annotations: {summary: "The last backup of hourly is 1d 2h 59m 0s old. Check the job that runs magpie ctl backup"}
          - exp_labels: {job: daily, severity: warning}
            exp_annotations: {summary: "The last backup of daily is 1d 2h 59m 0s old. Check the job that runs magpie ctl backup"}
  - name: the key of one cluster's backup job expires soon
    interval: 2m
    input_series:
      - {series: 'magpie_api_keys_expiring{job="magpie",instance="a"}', values: '1x10'}
      - {series: 'magpie_api_keys_expiring{job="another",instance="b"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 10m
        alertname: MagpieApiKeyExpires
        exp_alerts:
          - exp_labels: {job: magpie, severity: warning}
            exp_annotations: {summary: "An API key of magpie expires soon. Find it with magpie ctl alarms, and replace it"}
  - name: one fill advances, one has stopped, and one record of erasures is nearly full
    interval: 2m
    input_series:
      - {series: 'magpie_history_awaited{job="advancing",instance="a",partition="0"}', values: '1x60'}
      - {series: 'magpie_history_restored_bytes_total{job="advancing",instance="a"}', values: '0+9x60'}
      - {series: 'magpie_history_awaited{job="stopped",instance="b",partition="0"}', values: '1x60'}
      - {series: 'magpie_history_restored_bytes_total{job="stopped",instance="b"}', values: '9x60'}
      - {series: 'magpie_erasure_record_unsaved_percent{job="advancing",instance="a",partition="0"}', values: '79x60'}
      - {series: 'magpie_erasure_record_unsaved_percent{job="stopped",instance="b",partition="0"}', values: '80x60'}
    alert_rule_test:
      - eval_time: 1h
        alertname: MagpieHistoryAwaited
        exp_alerts:
          - exp_labels: {job: stopped, severity: warning}
            exp_annotations: {summary: "stopped awaits history from a backup, and receives none. Run magpie ctl restore-history"}
      - eval_time: 1h
        alertname: MagpieErasureRecordNearlyFull
        exp_alerts:
          - exp_labels: {job: stopped, severity: warning}
            exp_annotations: {summary: "The erasures since the last backup of stopped nearly fill their record. Take a backup, and raise cluster.erasure_record_bytes"}
  - name: one cluster has memberships and no ACL rule
    interval: 1m
    input_series:
      - {series: 'magpie_groups_exposed{job="open",instance="a"}', values: '1x5'}
      - {series: 'magpie_groups_exposed{job="closed",instance="b"}', values: '0x5'}
    alert_rule_test:
      - eval_time: 5m
        alertname: MagpieGroupsExposed
        exp_alerts:
          - exp_labels: {job: open, severity: critical}
            exp_annotations: {summary: "open has memberships but no ACL rule, so every user can read and write every group. Add a narrow rule"}
