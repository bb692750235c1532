"""Alerts and dashboard: read by Prometheus, and asked of a cluster that works."""

import contextlib
import json
import subprocess
import tempfile
import urllib.parse
from pathlib import Path

from clients import Paho
from kit.programs import output
from nodes import CALM, Cluster, free_ports, http
from report import Failure, check, wait_until

HERE = Path(__file__).resolve().parent
MONITORING = HERE.parents[1] / "deploy" / "monitoring"


def alerts(_magpie):
    output(["promtool", "check", "rules", str(MONITORING / "alerts.yml")], 30)
    for file in sorted(HERE.glob("alerts*_test.yml")):
        output(["promtool", "test", "rules", str(file)], 60)


def dashboard(magpie):
    """Each query of the dashboard finds something, with the labels that it asks for; no rule fails."""
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    queries = [(panel["title"], target["expr"]) for panel in panels for target in panel.get("targets", ())]
    check(len(queries) > 20, f"only {len(queries)} queries")
    with Cluster(magpie, defaults=CALM) as cluster, prometheus(cluster) as port:
        clients = [Paho(node.mqtt, 5, f"watched{number}", clean=False) for number, node in enumerate(cluster.nodes)]
        for client in clients:
            client.subscribe(("watched", 1))

        silent = {}

        def all_find_something():
            for client in clients:
                client.publish("watched", b"x", 1)
                client.publish("watched", b"x", 0)
            silent.clear()
            silent.update((title, query) for title, query in queries if not ask(port, query))
            return not silent

        try:
            wait_until("queries", 30, all_find_something, every=0.5)
        except Failure as error:
            raise Failure(f"nothing is found by {silent}") from error
        finally:
            for client in clients:
                client.close()
        groups = json.loads(http(port, "/api/v1/rules")[1])["data"]["groups"]
        broken = [rule["name"] for group in groups for rule in group["rules"] if rule["health"] != "ok"]
        check(groups and not broken, f"rules that fail: {broken}")
    return f"{len(queries)} queries"


@contextlib.contextmanager
def prometheus(cluster):
    """Looks at the cluster every second; answers the port."""
    port = free_ports(1)
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as home:
        targets = [f"127.0.0.1:{node.http}" for node in cluster.nodes]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(MONITORING / "alerts.yml")],
            "scrape_configs": [{"job_name": "magpie", "static_configs": [{"targets": targets}]}],
        }
        (Path(home) / "prometheus.yml").write_text(json.dumps(config))
        process = subprocess.Popen(
            ["prometheus", f"--config.file={home}/prometheus.yml", f"--storage.tsdb.path={home}/data", f"--web.listen-address=127.0.0.1:{port}"],
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            wait_until("Prometheus is ready", 30, lambda: http(port, "/-/ready")[0] == 200)
            yield port
        finally:
            process.terminate()
            process.wait(20)


def ask(port, query):
    """The series that a query of the dashboard finds."""
    for variable, value in {"$__rate_interval": "10s", "$job": "magpie", "$instance": ".*"}.items():
        query = query.replace(variable, value)
    code, told = http(port, f"/api/v1/query?{urllib.parse.urlencode({'query': query})}")
    check(code == 200, f"{query}: {told}")
    return json.loads(told)["data"]["result"]


CASES = {
    "the alerts say what they should": alerts,
    "the dashboard finds its metrics": dashboard,
}
