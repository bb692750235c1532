"""An operator's commands, and what the cases need of the API."""

import contextlib
import http.client
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

from nodes import Cluster, Node
from report import check


class Operator:
    """Has the binary, the variables for S3, a scratch directory, and a pair of age keys."""

    def __init__(self, magpie: Path, home: Path, environment: dict[str, str], node_defaults: dict[str, str] | None = None):
        self.node_defaults = node_defaults or {}
        self.magpie, self.home = magpie, home
        self.environment = {name: value for name, value in os.environ.items() if not name.upper().startswith("AWS_") and "PROXY" not in name.upper()} | environment
        self.identity, self.recipient = self.new_key("key")

    def new_key(self, name: str) -> tuple[Path, str]:
        subprocess.run(["age-keygen", "-o", self.home / name], capture_output=True, check=True)
        return self.home / name, subprocess.check_output(["age-keygen", "-y", self.home / name], text=True).strip()

    def run(self, *arguments: object, code: int = 0, **variables: str) -> subprocess.CompletedProcess[str]:
        command = [str(it) for it in (self.magpie, *arguments)]
        done = subprocess.run(command, env=self.environment | variables, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600, check=False)
        check(done.returncode == code, f"{command[1:]} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done

    def ctl(self, node: Node, *arguments: object, code: int = 0, **variables: str) -> subprocess.CompletedProcess[str]:
        return self.run("ctl", "--http", f"127.0.0.1:{node.http}", *arguments, code=code, **({"MAGPIE_API_TOKEN": node.token} | variables))

    def backup(self, node: Node, place: object, *flags: object, **variables: str) -> dict[str, Any]:
        """The summary of an incremental backup, with the file's `name` and the command's `notes`."""
        done = self.ctl(node, "--json", "backup", place, "--incremental", *flags, **variables)
        summary = json.loads(done.stdout)
        return summary | {"name": Path(summary["file"]).name, "notes": done.stderr}

    def cluster(self, count: int, **settings: str) -> Cluster:
        cluster = Cluster(self.magpie, count, defaults=self.node_defaults)
        for node in cluster.nodes:
            node.environment = {f"MAGPIE_{name}": value for name, value in ({"PARTITIONS": "2"} | settings).items()}
        return cluster

    @contextlib.contextmanager
    def restored(self, *arguments: object) -> Iterator[tuple[Node, str]]:
        """The only node of a restored cluster, and what the restore has printed."""
        cluster = self.cluster(1)
        with cluster.keeping_home():
            done = self.run("restore", *arguments, "--data-dir", cluster.nodes[0].directory)
            with cluster:
                yield cluster.nodes[0], done.stdout + done.stderr


def call(node: Node, method: str, path: str, body: Any = None, status: int = 200) -> Any:
    with contextlib.closing(http.client.HTTPConnection(node.host, node.http, timeout=120)) as connection:
        headers = {"Authorization": f"Bearer {node.token}", "Content-Type": "application/json"}
        connection.request(method, f"/api/v1{path}", None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        content = response.read()
    check(response.status == status, f"{method} {path}: {response.status} {content!r}")
    return json.loads(content or "null")


def keep_history(node: Node) -> None:
    call(node, "PUT", "/history-rules/chat%2F%23", {"for_s": 90 * 86_400, "bytes_max": 50 << 30})


def send(node: Node, topic: str, payload: str, **fields: Any) -> str:
    return str(call(node, "POST", "/publish", {"topic": topic, "payload": payload, "qos": 1, **fields})["id"])


def history(node: Node, topic: str) -> list[str]:
    """The payloads of the newest page, sorted."""
    return sorted(it["payload"] for it in call(node, "GET", f"/messages/{quote(topic, safe='')}?limit=100")["messages"])


def metric(node: Node, name: str) -> float:
    with contextlib.closing(http.client.HTTPConnection(node.host, node.http, timeout=30)) as connection:
        connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {node.token}"})
        return sum(float(line.split()[-1]) for line in connection.getresponse().read().decode().splitlines() if line.startswith(name))


def files_with(directory: Path, text: str) -> list[str]:
    return subprocess.run(["grep", "-rlF", text, directory], capture_output=True, text=True, check=False).stdout.split()
