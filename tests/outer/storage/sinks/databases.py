"""Temporary servers of Debian's ClickHouse and InfluxDB. They listen on loopback, and report to no other host."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlencode

from kit import programs
from kit.api import Http, Json
from kit.ports import free_ports
from report import check

CLICKHOUSE = """<yandex>
  <logger><level>warning</level><console>1</console></logger>
  <listen_host>127.0.0.1</listen_host>
  <http_port>{port}</http_port>
  <path>{home}/</path>
  <mark_cache_size>16777216</mark_cache_size>
  <users_config>config.xml</users_config>
  <profiles><default/></profiles>
  <quotas><default/></quotas>
  <users><default><password/><networks><ip>127.0.0.1</ip></networks><profile>default</profile><quota>default</quota></default></users>
</yandex>
"""

# Debian has replaced `reporting-disabled` by `reporting-enabled`, and either build ignores the other's key.
INFLUXDB = """
reporting-disabled = true
reporting-enabled = false
bind-address = "127.0.0.1:{backup_port}"
meta = {{ dir = "{home}/meta" }}
data = {{ dir = "{home}/data", wal-dir = "{home}/wal", query-log-enabled = false }}
monitor = {{ store-enabled = false }}
http = {{ bind-address = "127.0.0.1:{port}", log-enabled = false }}
"""


class ClickHouse(Http):
    def execute(self, statement: str) -> str:
        response = self.request("POST", "/", statement.encode())
        check(response.status == 200, f"ClickHouse answers {statement!r} with {response.status}: {response.text}")
        return response.text

    def rows(self, query: str) -> list[Json]:
        return json.loads(self.execute(f"{query} FORMAT JSON"))["data"]


class InfluxDb(Http):
    def series(self, statement: str, database: str = "") -> list[Json]:
        response = self.request("POST", f"/query?{urlencode({'db': database, 'q': statement, 'epoch': 'ms'})}")
        check(response.status == 200 and "error" not in response.json["results"][0], f"InfluxDB answers {statement!r} with {response.text}")
        return response.json["results"][0].get("series", [])


@contextlib.contextmanager
def clickhouse(home: Path) -> Iterator[ClickHouse]:
    server = ClickHouse("127.0.0.1", free_ports(1))
    (home / "config.xml").write_text(CLICKHOUSE.format(home=home, port=server.port))
    with _serving(["/usr/sbin/clickhouse-server", f"--config-file={home}/config.xml"], home, server):
        yield server


@contextlib.contextmanager
def influxdb(home: Path) -> Iterator[InfluxDb]:
    server = InfluxDb("127.0.0.1", free_ports(1))
    (home / "influxdb.conf").write_text(INFLUXDB.format(home=home, port=server.port, backup_port=free_ports(1)))
    with _serving(["influxd", "run", "-config", home / "influxdb.conf"], home, server):
        yield server


@contextlib.contextmanager
def _serving(command: list[object], home: Path, server: Http) -> Iterator[None]:
    with programs.running(command, home / "server.log", cwd=home) as program:
        program.wait_until(f"{command[0]} answers", lambda: server.request("GET", "/ping").status in (200, 204), 60)
        yield
