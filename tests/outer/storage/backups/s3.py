"""A SeaweedFS server on loopback, and a proxy in front of it that can fail."""

import contextlib
import json
import socket
import subprocess
import tempfile
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from nodes import free_ports, http
from report import check, wait_until

BUCKET = "backups"
KEY, SECRET = "operator", "the-operators-secret"


class S3:
    """`environment` leads through the proxy, which cuts all connections once `budget` bytes have been sent to the server."""

    def __init__(self, port: int, filer: int, listener: socket.socket):
        self.port, self.filer = port, filer
        self.budget = float("inf")
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{listener.getsockname()[1]}", "AWS_ALLOW_HTTP": "true", "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET,
        }
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()

    def _accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", self.port))
                for source, target in ((client, server), (server, client)):
                    threading.Thread(target=self._pass, args=(source, target, source is client), daemon=True).start()

    def _pass(self, source: socket.socket, target: socket.socket, counts: bool) -> None:
        with source, contextlib.suppress(OSError):
            while (data := source.recv(1 << 18)) and self.budget > 0:
                self.budget -= counts * len(data)
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def file(self, path: str, method: str = "GET") -> bytes:
        """Accesses the server's files directly, without the S3 protocol."""
        request = urllib.request.Request(f"http://127.0.0.1:{self.filer}/buckets/{BUCKET}/{path}", method=method, headers={"Accept": "application/json"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            return bytes(response.read())

    def names(self, prefix: str) -> list[str]:
        return sorted(Path(it["FullPath"]).name for it in json.loads(self.file(f"{prefix}/?limit=1000"))["Entries"] or [])


@contextlib.contextmanager
def serving() -> Iterator[S3]:
    base = free_ports(8)
    ports = {f"-{service}.port{kind}": base + number for number, (service, kind) in enumerate((s, k) for s in ("master", "volume", "filer", "s3") for k in ("", ".grpc"))}
    with tempfile.TemporaryDirectory(prefix="magpie-s3-") as home, socket.create_server(("127.0.0.1", 0)) as listener, open(f"{home}/log", "w") as log:
        identity = {"name": KEY, "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin", "Read", "Write", "List"]}
        Path(home, "s3.json").write_text(json.dumps({"identities": [identity]}))
        command = [
            "weed", "server", f"-dir={home}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", f"-s3.config={home}/s3.json", "-s3.port.iceberg=0",
            "-master.telemetry=false", "-master.raftHashicorp", "-master.electionTimeout=1s", "-master.volumeSizeLimitMB=1024", "-volume.max=100",
            *(f"{flag}={port}" for flag, port in ports.items()),
        ]
        with subprocess.Popen(command, cwd=home, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as server:
            try:
                wait_until("the S3 server answers", 90, lambda: http(ports["-s3.port"], "/healthz")[0] == 200, 0.2)
                status, text = http(ports["-filer.port"], f"/buckets/{BUCKET}/", "POST")
                check(status == 201, f"the bucket was not created: {status} {text}")
                yield S3(ports["-s3.port"], ports["-filer.port"], listener)
            finally:
                server.kill()
