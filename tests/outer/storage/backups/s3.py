"""A SeaweedFS server on loopback, and a proxy in front of it that can fail."""

import contextlib
import json
import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from kit import programs
from kit.api import Http
from kit.cluster import free_ports
from kit.gate import Gate, shut_down, spawn
from report import check

BUCKET = "backups"
KEY, SECRET = "operator", "the-operators-secret"


class S3(Gate):
    """The proxy cuts all connections once `budget` bytes have been sent to the server."""

    def __init__(self, port: int, filer: int):
        super().__init__("127.0.0.1", port)
        self.filer = filer
        self.budget = float("inf")

    def relay(self, client: socket.socket, upstream: socket.socket) -> None:
        spawn(self._pass, upstream, client, False)
        self._pass(client, upstream, True)

    def _pass(self, source: socket.socket, target: socket.socket, counts: bool) -> None:
        with contextlib.suppress(OSError):
            while (data := source.recv(1 << 18)) and self.budget > 0:
                self.budget -= counts * len(data)
                target.sendall(data)
        shut_down(target)

    def file(self, path: str) -> bytes:
        """Reads a file of the server directly, without the S3 protocol."""
        response = Http("127.0.0.1", self.filer).request("GET", f"/buckets/{BUCKET}/{path}", headers={"Accept": "application/json"})
        check(response.status == 200, f"{path} gets {response.status}")
        return response.body

    def names(self, prefix: str) -> list[str]:
        return sorted(Path(it["FullPath"]).name for it in json.loads(self.file(f"{prefix}/?limit=1000"))["Entries"] or [])


@contextlib.contextmanager
def serving(has_proxy: bool = True) -> Iterator[S3]:
    """Meanwhile, the environment leads all programs to this server, and has no other endpoint or credentials."""
    base = free_ports(8)
    ports = {f"-{service}.port{kind}": base + number for number, (service, kind) in enumerate((s, k) for s in ("master", "volume", "filer", "s3") for k in ("", ".grpc"))}
    with tempfile.TemporaryDirectory(prefix="magpie-s3-") as home, S3(ports["-s3.port"], ports["-filer.port"]) as s3:
        identity = {"name": KEY, "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin", "Read", "Write", "List"]}
        Path(home, "s3.json").write_text(json.dumps({"identities": [identity]}))
        command = [
            "weed", "server", f"-dir={home}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", f"-s3.config={home}/s3.json", "-s3.port.iceberg=0",
            "-master.telemetry=false", "-master.raftHashicorp", "-master.electionTimeout=1s", "-master.volumeSizeLimitMB=1024", "-volume.max=100",
            *(f"{flag}={port}" for flag, port in ports.items()),
        ]
        environment = {name: value for name, value in os.environ.items() if not name.upper().startswith("AWS_") and "PROXY" not in name.upper()}
        endpoint = f"http://127.0.0.1:{s3.port if has_proxy else ports['-s3.port']}"
        environment |= {
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ALLOW_HTTP": "true", "AWS_EC2_METADATA_DISABLED": "true", "AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET,
        }
        with mock.patch.dict(os.environ, environment, clear=True), programs.running(command, Path(home, "log"), cwd=home) as server:
            server.wait_until("the S3 server answers", lambda: Http("127.0.0.1", ports["-s3.port"], seconds=3).request("GET", "/healthz").status == 200, 90)
            response = Http("127.0.0.1", ports["-filer.port"]).request("POST", f"/buckets/{BUCKET}/")
            check(response.status == 201, f"the bucket was not created: {response.status} {response.text}")
            yield s3
