"""The rules that the chart derives from its values. The alerts themselves are tested in alerts_*_test.yml."""

import json

from chart import check_refused, rendered, scratch

from kit.programs import output
from report import check

MONITORED = "monitoring: {serviceMonitor: {enabled: true}, prometheusRule: {enabled: true, alerts: false}}"
# Schedules, and the hours of their longest gap.
GAPS = {
    "0 * * * *": 1,
    "*/45 * * * *": 0.75,
    "0 3 * * *": 24,
    "30 1,9-17/4 * * ?": 8,
    "0 5/6 * * *": 6,
    "0 2,22 * * MON-fri": 52,
    "@weekly": 7 * 24,
    "@every 1h30m": 1.5,
    "0 0 31 * *": 61 * 24,
    "0 0 */10 * 0": 7 * 24,
    "0 0 29 feb *": 1461 * 24,
    "0 0 31 2 *": None,
}


def groups(values):
    return rendered(values)["PrometheusRule", "magpie"]["spec"]["groups"]


def limit(values):
    (group,) = groups(values)
    return {rule["record"]: rule["expr"] for rule in group["rules"]}.get("job:magpie:backup_max_age_seconds")


def limits(_magpie):
    for schedule, hours in GAPS.items():
        found = limit(f"{MONITORED}\nbackup: {{schedule: '{schedule}'}}")
        check(found == (hours and f"vector({int((hours + 2) * 3600)})"), f"the limit for {schedule} is {found}")
    check(limit(f"{MONITORED}\nbackup: {{enabled: false}}") is None, "a disabled job sets the limit for another tool's backups")
    check(limit(MONITORED.replace("alerts:", "backupMaxAgeSeconds: 2000000, alerts:")) == "vector(2000000)", "the limit cannot be set")
    check_refused("not a cron schedule", rendered, f"{MONITORED}\nbackup: {{schedule: every day at three am}}")
    return f"{len(GAPS)} schedules"


def fire(_magpie):
    """The release chat/magpie is backed up hourly, and `other` daily. Both stop after one backup, and the pods of the first then vanish."""
    series = [{"series": f'{metric}{{job="{job}",instance="a"}}', "values": values}
              for metric in ("magpie_backup_last_timestamp_seconds", "magpie_ready") for job, values in (("chat/magpie", "1x50 stale"), ("other", "1x60"))]
    for has_monitor, late in ((True, ["chat/magpie"]), (False, ["chat/magpie", "other"])):
        rules = groups(json.dumps({"monitoring": {"serviceMonitor": {"enabled": has_monitor}, "prometheusRule": {"enabled": True}}}))
        expected = {"3h": [], "4h": [("MagpieBackupOld", job) for job in late], "5h": [("MagpieClusterAbsent", "chat/magpie"), *(("MagpieBackupOld", job) for job in late[1:])]}
        tests = [{"expr": 'count by (alertname, job) (ALERTS{alertstate="firing"})', "eval_time": time,
                  "exp_samples": [{"labels": f'{{alertname="{name}",job="{job}"}}', "value": 1} for name, job in alerts]} for time, alerts in expected.items()]
        (scratch() / "rules.yml").write_text(json.dumps({"groups": rules}))
        (scratch() / "test.yml").write_text(json.dumps({
            "rule_files": ["rules.yml"], "evaluation_interval": "5m", "tests": [{"interval": "5m", "input_series": series, "promql_expr_test": tests}]}))
        output(["promtool", "test", "rules", "test.yml"], 60, cwd=scratch())


CASES = {
    "the limit of the backup alert follows the schedule": limits,
    "the rendered alerts fire for late backups and vanished pods": fire,
}
