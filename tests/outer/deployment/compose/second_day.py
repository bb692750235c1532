"""Upgrades, settings, and the refusals of deploy/compose/cluster."""

import contextlib
import shutil
import socket
import tomllib

from project import IMAGE, NODES, ROOT, TIMING

from clients import Paho
from kit.programs import output, output_or_none
from nodes import http
from report import Skipped, check, wait_until

RELEASE = "c9471d7a"


def upgrade(compose):
    """The image is today's in both, under two names: the suite `rolling` tests the binary of the release."""
    if not output_or_none(["git", "-C", str(ROOT), "cat-file", "-t", RELEASE]):
        raise Skipped("this clone does not have release 0.5.0 in its history")
    compose.shell(f"git -C '{ROOT}' archive {RELEASE}:deploy/compose | tar -x")
    try:
        output(["docker", "tag", IMAGE, f"{IMAGE}-old"], 30)
        old = compose.directory / "docker-compose.yml"
        timing = "".join(f"  {name}:\n" for name in TIMING)
        old.write_text(old.read_text().replace("magpiemq:local", f"{IMAGE}-old").replace("  MAGPIE_SEEDS", f"{timing}  MAGPIE_SEEDS"))
        compose.run("up", "--detach", seconds=600)
    finally:
        compose.check_out("deploy/compose")
    compose.wait_ready()
    compose.inside("node1", "magpie", "pub", "-p", "1884", "-t", "kept", "-m", "from before", "-q", "1", "-r")
    # As an editor on Windows saves it.
    file = compose.directory / ".env"
    file.write_text(file.read_text().strip(), newline="\r\n")
    compose.shell(f"./cluster upgrade {IMAGE}")
    check({compose.inspect(node)["Config"]["Image"] for node in NODES} == {IMAGE}, "a node has the old image")
    check(f"NODE_IMAGE={IMAGE}" in file.read_text().splitlines(), "the next `up` would undo the upgrade")
    check(compose.shell("./cluster token").strip() == compose.settings["MAGPIE_API_TOKEN"], "the token has changed")
    wait_until("the load balancer has a ready node", 30, lambda: http(compose.http, "/readyz")[0] == 200)
    with contextlib.closing(Paho(compose.mqtt, 5)) as client:
        client.subscribe(("kept", 1))
        check([message.payload for message in client.take(1)] == [b"from before"], "the retained message is lost")


@contextlib.contextmanager
def changed(compose, **settings):
    file = compose.directory / ".env"
    before = file.read_bytes(), dict(compose.settings)
    compose.set(**settings)
    try:
        yield
    finally:
        file.write_bytes(before[0])
        compose.settings = before[1]


def settings(compose):
    def audience(**settings):
        with changed(compose, **settings):
            return tomllib.loads(compose.run("run", "--rm", "--no-deps", "-T", "node1", "check-config", "--print"))["auth"]["jwt_audience"]

    (compose.directory / "files" / "magpie.toml").write_text('[auth]\njwt_audience = ["file"]\n')
    file = {"MAGPIE_CONFIG": "/etc/magpie/files/magpie.toml"}
    found = [audience(JWT_AUDIENCE=""), audience(JWT_AUDIENCE="", **file), audience(**file), audience(MAGPIE_AUTH__JWT_AUDIENCE="variable", **file)]
    check(found == [["mqtt"], ["file"], ["mine"], ["variable"]], f"the audiences are {found}")


def mistakes(compose):
    def starts():
        return [compose.inspect(node)["State"]["StartedAt"] for node in NODES], sorted(compose.owned("container"))

    before = starts()
    with changed(compose, MAGPIE_CLUSTER__CHATS="perhaps", MAGPIE_CLUSTER_CHATS="true"):
        compose.refuses("./cluster restart", "expected true or false", "MAGPIE_CLUSTER_CHATS in .env has no effect")
    with changed(compose, MAGPIE_CLUSTER_SECRET=""):
        compose.refuses("./cluster restart", "secrets are generated only for a new cluster")
    with changed(compose, MAGPIE_API_TOKEN=""):
        compose.refuses(f"{' '.join(compose.command)} run --rm -T node1 check-config", "MAGPIE_API_TOKEN is no longer set")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        compose.refuses(f"ln -s $PWD/cluster ../link && MQTT_PORT={taken.getsockname()[1]} ../link restart", "is not free")
    with changed(compose, MAGPIE_ALLOW_ANONYMOUS="false"):
        compose.refuses("./cluster grow", "would differ", "allow_anonymous")
    with changed(compose, NODE_IMAGE="magpiemq:mistyped", BUILDER="debian:bookworm-slim"):
        compose.refuses(f"{' '.join(compose.command)} build node1", "NODE_IMAGE is magpiemq:mistyped")
    compose.refuses("mkdir .lock && ./cluster shrink", "another ./cluster command is running")
    shutil.rmtree(compose.directory / ".lock")
    check(starts() == before, "a container was started or restarted")
