"""The addresses on which the Compose files publish their ports. No container is started."""

import json
import os
import sys
from pathlib import Path

import pytest

from kit import ROOT
from kit.programs import output

pytestmark = [pytest.mark.default, pytest.mark.docker, pytest.mark.interfaces]

LOOPBACK = "127.0.0.1"
ANYWHERE = None


@pytest.mark.parametrize(("files", "settings", "expected"), [
    ("docker-compose.yml", "", {1883: LOOPBACK, 8083: LOOPBACK}),
    ("docker-compose.yml", "MAGPIE_ALLOW_ANONYMOUS=true", {1883: LOOPBACK, 8083: LOOPBACK}),
    ("docker-compose.yml", "MAGPIE_ALLOW_ANONYMOUS=false", {1883: ANYWHERE, 8083: ANYWHERE}),
    ("docker-compose.yml", "ANONYMOUS_ADDRESS=192.0.2.7", {1883: "192.0.2.7", 8083: "192.0.2.7"}),
    ("docker-compose.yml secure.yml", "", {1883: LOOPBACK, 8083: LOOPBACK, 8883: ANYWHERE, 8084: ANYWHERE}),
    ("docker-compose.yml messenger.yml", "", {1883: LOOPBACK, 8083: LOOPBACK}),
])
def test_only_the_operator_publishes_an_anonymous_port(tmp_path, files, settings, expected):
    (tmp_path / "env").write_text(settings)
    command = [Path(sys.executable).with_name("docker-compose-v2"), "--env-file", tmp_path / "env", *(f"--file={it}" for it in files.split())]
    config = output([*command, "config", "--format=json"], 60, cwd=ROOT / "deploy/compose", env={"PATH": os.environ["PATH"]})
    published = [(port["target"], port.get("host_ip")) for port in json.loads(config)["services"]["balancer"]["ports"]]
    assert sorted(published) == sorted((expected | {9883: LOOPBACK}).items())


@pytest.mark.parametrize(("variables", "file", "expected"), [
    ({}, None, "local"),
    ({}, "[cluster]\nchats = true\n# origins = []\n", "local"),
    ({"ANONYMOUS_ADDRESS": LOOPBACK}, None, "local"),
    ({}, '[websocket]\norigins = ["https://app.example.com"]\n', ""),
    ({"ANONYMOUS_ADDRESS": "0.0.0.0"}, None, ""),
    ({"MAGPIE_ALLOW_ANONYMOUS": "false"}, None, ""),
])
def test_only_local_pages_reach_an_anonymous_port_on_loopback(tmp_path, variables, file, expected):
    (tmp_path / "magpie").write_text('#!/bin/sh\necho "$MAGPIE_WEBSOCKET__ORIGINS"\n')
    (tmp_path / "magpie").chmod(0o755)
    env = variables | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "MAGPIE_HTTP__TRUSTED_PROXIES": LOOPBACK}
    if file is not None:
        (tmp_path / "magpie.toml").write_text(file)
        env["MAGPIE_CONFIG"] = str(tmp_path / "magpie.toml")
    assert output(["sh", ROOT / "deploy/docker/compose-entrypoint", "start"], 60, env=env).strip() == expected
