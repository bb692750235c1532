"""The rules that the chart derives from its values. The alerts themselves are tested in the suite `install`."""

import json

import pytest

from deployment.helm.chart import refused, rendered
from kit.programs import run

pytestmark = pytest.mark.default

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


@pytest.mark.parametrize(("schedule", "hours"), GAPS.items())
def test_the_limit_of_the_backup_alert_follows_the_schedule(schedule, hours):
    assert limit(f"{MONITORED}\nbackup: {{schedule: '{schedule}'}}") == (hours and f"vector({int((hours + 2) * 3600)})")


def test_the_limit_can_be_set_and_needs_a_valid_schedule():
    assert limit(f"{MONITORED}\nbackup: {{enabled: false}}") is None, "a disabled job sets the limit for another tool's backups"
    assert limit(MONITORED.replace("alerts:", "backupMaxAgeSeconds: 2000000, alerts:")) == "vector(2000000)", "the limit cannot be set"
    with refused("not a cron schedule"):
        rendered(f"{MONITORED}\nbackup: {{schedule: every day at three am}}")


def test_the_rendered_alerts_fire_for_late_backups_and_vanished_pods(tmp_path):
    """The release chat/magpie is backed up hourly, and `other` daily. Both stop after one backup, and the pods of the first then vanish."""
    series = [{"series": f'{metric}{{job="{job}",instance="a"}}', "values": values}
              for metric in ("magpie_backup_last_timestamp_seconds", "magpie_ready") for job, values in (("chat/magpie", "1x50 stale"), ("other", "1x60"))]
    for has_monitor, late in ((True, ["chat/magpie"]), (False, ["chat/magpie", "other"])):
        rules = groups(json.dumps({"monitoring": {"serviceMonitor": {"enabled": has_monitor}, "prometheusRule": {"enabled": True}}}))
        expected = {"3h": [], "4h": [("MagpieBackupOld", job) for job in late], "5h": [("MagpieClusterAbsent", "chat/magpie"), *(("MagpieBackupOld", job) for job in late[1:])]}
        tests = [{"expr": 'count by (alertname, job) (ALERTS{alertstate="firing"})', "eval_time": time,
                  "exp_samples": [{"labels": f'{{alertname="{name}",job="{job}"}}', "value": 1} for name, job in alerts]} for time, alerts in expected.items()]
        (tmp_path / "rules.yml").write_text(json.dumps({"groups": rules}))
        (tmp_path / "test.yml").write_text(json.dumps({
            "rule_files": ["rules.yml"], "evaluation_interval": "5m", "tests": [{"interval": "5m", "input_series": series, "promql_expr_test": tests}]}))
        run(["promtool", "test", "rules", "test.yml"], 60, cwd=tmp_path)
