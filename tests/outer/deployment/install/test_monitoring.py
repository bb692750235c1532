"""Alerts and dashboard: read by Prometheus, and asked of a cluster that works."""

import contextlib
import json
from pathlib import Path

import pytest

from clients import Paho
from kit import ROOT
from kit.api import Api
from kit.cluster import CALM, Cluster, free_ports
from kit.programs import run, running
from report import Failure, wait_until

pytestmark = [pytest.mark.docker, pytest.mark.interfaces]

MONITORING = ROOT / "deploy" / "monitoring"


def test_prometheus_accepts_the_alert_rules():
    run(["promtool", "check", "rules", MONITORING / "alerts.yml"], 30)


@pytest.mark.parametrize("file", sorted(Path(__file__).with_name("alerts").iterdir()), ids=lambda file: file.stem)
def test_the_alerts_fire_as_expected(file):
    run(["promtool", "test", "rules", file], 60)


def test_the_dashboard_finds_its_metrics(magpie):
    """Each query of the dashboard finds something, with the labels that it asks for; no rule fails."""
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    queries = [(panel["title"], target["expr"]) for panel in panels for target in panel.get("targets", ())]
    assert len(queries) > 20, f"only {len(queries)} queries"
    with Cluster(magpie, defaults=CALM) as cluster, prometheus(cluster) as server:
        clients = [Paho(node.mqtt, 5, f"watched{number}", clean=False) for number, node in enumerate(cluster.nodes)]
        for client in clients:
            client.subscribe(("watched", 1))

        silent = {}

        def all_find_something():
            for client in clients:
                client.publish("watched", b"x", 1)
                client.publish("watched", b"x", 0)
                client.publish("$history/watched", b"{}", 0)
            cluster.nodes[0].api.get("/status")
            silent.clear()
            silent.update((title, query) for title, query in queries if not ask(server, query))
            return not silent

        try:
            wait_until("queries", 30, all_find_something, every=0.5)
        except Failure as error:
            raise Failure(f"nothing is found by {silent}") from error
        finally:
            for client in clients:
                client.close()
        groups = server.get("/rules")["data"]["groups"]
        broken = [rule["name"] for group in groups for rule in group["rules"] if rule["health"] != "ok"]
        assert groups and not broken, f"rules that fail: {broken}"
    print(f"{len(queries)} queries")


@contextlib.contextmanager
def prometheus(cluster):
    """Scrapes the cluster every second, and yields the API."""
    server = Api("127.0.0.1", free_ports(1))
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(MONITORING / "alerts.yml")],
        "scrape_configs": [{"job_name": "magpie", "static_configs": [{"targets": [f"127.0.0.1:{node.http}" for node in cluster.nodes]}]}],
    }
    (cluster.home / "prometheus.yml").write_text(json.dumps(config))
    command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=prometheus", f"--web.listen-address=127.0.0.1:{server.port}"]
    with running(command, cluster.home / "prometheus.log", cwd=cluster.home) as program:
        program.wait_until("Prometheus is ready", lambda: server.request("GET", "/-/ready").status == 200, 30)
        yield server


def ask(server, query):
    """The series that a query of the dashboard finds."""
    for variable, value in {"$__rate_interval": "10s", "$job": "magpie", "$instance": ".*"}.items():
        query = query.replace(variable, value)
    return server.get("/query", query=query)["data"]["result"]
