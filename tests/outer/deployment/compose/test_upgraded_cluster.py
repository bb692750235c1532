"""docker-compose.yml and its additions, in an installation that began with the files of release 0.5.0."""

import contextlib
import json
import os
import re
import resource
import shutil
import socket
import ssl
import tempfile
import time
import tomllib
from http.client import HTTPConnection
from pathlib import Path

import pytest

from clients import Paho
from deployment.compose.project import IMAGE, NODES, TIMING, Compose, refused
from doors import Door, make_certificate
from kit import ROOT
from kit.api import Api
from kit.cluster import free_ports
from kit.programs import output, output_or_none
from report import Failure, wait_until

pytestmark = [pytest.mark.default, pytest.mark.long, pytest.mark.docker, pytest.mark.interfaces, pytest.mark.timeout(1800)]

RELEASE = "c9471d7a"
# Not Docker's default, and within what this machine grants.
OPEN_FILES = min(resource.getrlimit(resource.RLIMIT_NOFILE)[1], 65536) - 1


@pytest.fixture(scope="module")
def project(request, random, parameter):
    """`--set debug=1` raises the timeouts for a debug build."""
    with Compose("cluster", "docker-compose") as compose, compose.logged(request.session):
        secrets = {name: f"{random.getrandbits(128):032x}" for name in ("MAGPIE_CLUSTER_SECRET", "MAGPIE_API_TOKEN")}
        compose.set(**secrets, COMPOSE_FILE="docker-compose.yml:limits.yml", OPEN_FILES=OPEN_FILES, JWT_AUDIENCE="mine")
        if parameter("debug", 0):
            compose.set(**TIMING)
        yield compose


@pytest.fixture(scope="module")
def compose(project):
    """The project with today's files, whether or not the upgrade has run."""
    project.set(NODE_IMAGE=IMAGE)
    project.run("up", "--detach", seconds=600)
    project.wait_ready()
    project.wait_balanced()
    return project


def test_an_older_installation_is_upgraded_with_its_env_file_and_its_volumes(project):
    """The image is today's in both, under two names: the suite `rolling` tests the binary of the release."""
    if not output_or_none(["git", "-C", ROOT, "cat-file", "-t", RELEASE]):
        pytest.skip("this clone does not have release 0.5.0 in its history")
    project.shell(f"git -C '{ROOT}' archive {RELEASE}:deploy/compose | tar -x")
    try:
        output(["docker", "tag", IMAGE, f"{IMAGE}-old"], 30)
        old = project.directory / "docker-compose.yml"
        timing = "".join(f"  {name}:\n" for name in TIMING)
        old.write_text(old.read_text().replace("magpiemq:local", f"{IMAGE}-old").replace("  MAGPIE_SEEDS", f"{timing}  MAGPIE_SEEDS"))
        project.run("up", "--detach", seconds=600)
    finally:
        project.check_out("deploy/compose")
    project.wait_ready()
    project.inside("node1", "magpie", "pub", "-p", "1884", "-t", "kept", "-m", "from before", "-q", "1", "-r")
    # As an editor on Windows saves it.
    file = project.directory / ".env"
    file.write_text(file.read_text().strip(), newline="\r\n")
    project.shell(f"./cluster upgrade {IMAGE}")
    assert {project.inspect(node)["Config"]["Image"] for node in NODES} == {IMAGE}, "a node has the old image"
    assert f"NODE_IMAGE={IMAGE}" in file.read_text().splitlines(), "the next `up` would undo the upgrade"
    assert project.shell("./cluster token").strip() == project.settings["MAGPIE_API_TOKEN"], "the token has changed"
    project.wait_balanced()
    with contextlib.closing(Paho(project.mqtt, 5)) as client:
        client.subscribe(("kept", 1))
        assert [message.payload for message in client.take(1)] == [b"from before"], "the retained message is lost"


def test_three_nodes_and_a_load_balancer_run(compose):
    assert all(compose.inspect(service)["State"]["Running"] for service in (*NODES, "balancer"))


def test_the_node_is_not_root(compose):
    uid = compose.inside("node1", "id", "--user").strip()
    assert uid == "10001", f"the user is {uid}"


def test_messages_go_through_the_load_balancer(compose):
    through_the_balancer(compose)


def through_the_balancer(compose):
    """So many clients that each node has some; each publishes to all."""
    wait_until("the balancer has all nodes", 30, lambda: len(reached(compose)) == 3)
    count = 18
    doors = (compose.mqtt, compose.mqtt, compose.ws)
    clients = [Paho(doors[number % 3], 4 + number % 2, f"balanced{number}") for number in range(count)]
    for client in clients:
        client.subscribe(("room/#", 1))
    for number, client in enumerate(clients):
        client.publish(f"room/{number}", str(number).encode(), 1 + number % 2)
    for client in clients:
        got = sorted(int(m.payload) for m in client.take(count))
        assert got == list(range(count)), f"got {got}"
    nodes = {client["node"] for client in compose.clients()}
    assert len(nodes) == 3, f"the clients are on {nodes} only"
    for client in clients:
        client.close()


def reached(compose):
    """The nodes that some clients come to."""
    probes = [Paho(compose.mqtt, 5, f"probe{number}") for number in range(12)]
    try:
        return {client["node"] for client in compose.clients() if client["id"].startswith("probe")}
    finally:
        for probe in probes:
            probe.close()


def test_the_nodes_know_the_addresses_of_the_clients(compose):
    client = Paho(compose.mqtt, 5, "visible")
    (told,) = [one for one in compose.clients() if one["id"] == "visible"]
    client.close()
    remote = told["remote"].rsplit(":", 1)[0].strip("[]").removeprefix("::ffff:")
    balancer, gateway = compose.address("balancer")
    # A client on this machine comes into the network by its gateway.
    assert remote != balancer, "the node takes the balancer for the client"
    assert remote == gateway, f"the client is {remote}, the gateway {gateway}"
    print(f"{told['remote']} is the client, {balancer} the balancer")


def test_the_load_balancer_has_source_ports_and_files_for_many_clients(compose):
    def open_files(service):
        return compose.inside(service, "sh", "-c", "ulimit -Hn").strip()

    assert {open_files(service) for service in (*NODES, "balancer")} == {str(OPEN_FILES)}, "limits.yml has no effect"
    first, last = map(int, compose.inside("balancer", "cat", "/proc/sys/net/ipv4/ip_local_port_range").split())
    per_address = max(map(int, re.findall(r"default-server maxconn (\d+)", (compose.directory / "haproxy.cfg").read_text())))
    assert per_address < last - first, f"{per_address} connections do not fit into the ports {first} to {last}"
    own = {network["IPAddress"] for network in compose.inspect("balancer")["NetworkSettings"]["Networks"].values()}
    clients = [Paho(compose.mqtt, 5, f"source{number}") for number in range(36)]
    try:
        for node in NODES:
            sockets = [line.split() for line in compose.inside(node, "cat", "/proc/net/tcp").splitlines()[1:]]
            remotes = [remote for _, local, remote, state, *_ in sockets if local.endswith(f":{1883:04X}") and state == "01"]
            sources = {".".join(map(str, bytes.fromhex(remote[:8])[::-1])) for remote in remotes}
            assert sources == own and len(own) == 4, f"{node} is reached from {sources}, and the balancer has {own}"
    finally:
        for client in clients:
            client.close()
    print(f"{len(own) * per_address} connections per node")


def test_api_requests_are_spread_and_the_dashboard_stays_on_one_node(compose):
    def serving(headers):
        """Sends all requests on one connection, as a backend's HTTP library does."""
        names = set()
        with contextlib.closing(HTTPConnection("127.0.0.1", compose.http, timeout=30)) as connection:
            for _ in range(9):
                connection.request("GET", "/api/v1/nodes", headers={"Authorization": f"Bearer {compose.settings['MAGPIE_API_TOKEN']}", **headers})
                response = connection.getresponse()
                assert response.status == 200, response.read()
                names |= {node["name"] for node in json.load(response)["nodes"] if node["this"]}
        return names

    assert (nodes := serving({})) == set(NODES), f"only {nodes} serve the API"
    assert len(nodes := serving({"magpie-dashboard": "1"})) == 1, f"the dashboard alternates between {nodes}"


def test_a_client_inside_the_network_uses_the_plain_listener(compose):
    client = Paho(compose.mqtt, 5)
    client.subscribe(("inside", 1))
    compose.inside("node2", "magpie", "pub", "-h", "node1", "-p", "1884", "-t", "inside", "-m", "hello", "-q", "1")
    assert [m.payload for m in client.take(1)] == [b"hello"], "the message did not come"
    client.close()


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


def test_the_env_file_overrides_a_file_and_a_file_overrides_the_defaults(compose):
    def audience(**settings):
        with changed(compose, **settings):
            return tomllib.loads(compose.run("run", "--rm", "--no-deps", "-T", "node1", "check-config", "--print"))["auth"]["jwt_audience"]

    (compose.directory / "files" / "magpie.toml").write_text('[auth]\njwt_audience = ["file"]\n')
    file = {"MAGPIE_CONFIG": "/etc/magpie/files/magpie.toml"}
    found = [audience(JWT_AUDIENCE=""), audience(JWT_AUDIENCE="", **file), audience(**file), audience(MAGPIE_AUTH__JWT_AUDIENCE="variable", **file)]
    assert found == [["mqtt"], ["file"], ["mine"], ["variable"]], f"the audiences are {found}"


def test_mistakes_are_refused_before_a_node_stops(compose):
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
    assert starts() == before, "a container was started or restarted"


def test_the_backup_service_continues_a_chain_with_a_key_of_the_scope_backup(compose):
    key = compose.inside("node1", "magpie", "ctl", "api-key", "add", "backup", "--scope", "backup").strip()
    before = compose.environment
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        os.chown(directory, 10001, 10001)
        compose.environment = before | {"COMPOSE_FILE": f"{compose.settings['COMPOSE_FILE']}:backup.yml", "BACKUP_API_KEY": key, "BACKUP_DIR": directory}
        try:
            # The service takes a backup at each start. Of three full ones, it would keep only two.
            for count in (1, 2, 3):
                compose.run("up", "--detach", "--no-build", "--no-deps", "backup")
                wait_until(f"backup {count} is complete", 60, lambda count=count: len(list(Path(directory).glob("*.json"))) >= count, every=1)
                compose.run("stop", "backup")
                ended = json.loads(output(["docker", "inspect", compose.run("ps", "--all", "--quiet", "backup").strip()], 30))[0]["State"]["ExitCode"]
                assert ended == 143, f"the service did not end on SIGTERM, but with {ended}"
            compose.run("run", "--rm", "--no-deps", "-T", "--entrypoint", "magpie", "backup", "inspect", "/backups")
        except (Failure, AssertionError):
            print(compose.run("logs", "--no-color", "backup"))
            raise
        finally:
            compose.run("rm", "--stop", "--force", "-v", "backup")
            compose.environment = before


def test_the_optimized_binary_is_small(compose):
    binary = int(compose.inside("node1", "stat", "--format", "%s", "/usr/local/bin/magpie"))
    assert binary < 40 << 20, f"the binary has {binary >> 20} MiB"
    print(f"{binary / (1 << 20):.1f} MiB")


def recover(compose):
    compose.run("up", "--detach", "--no-build")
    print(f"ready after {compose.wait_ready():.1f} s")


def test_a_node_is_restarted_after_a_crash_but_not_after_exit_code_71_or_72(compose):
    node = "node2"
    container = compose.container(node)

    def inside(script):
        return output(["docker", "exec", container, "sh", "-c", script], 30)

    def crash():
        """Kills the node's process, and returns the container's restart count."""
        before = compose.inspect(node)["RestartCount"]
        # The container may end before this command does.
        output_or_none(["docker", "exec", container, "sh", "-c", "kill -KILL $(cat /proc/1/task/1/children)"])
        wait_until("Docker restarts the container", 60, lambda: compose.inspect(node)["RestartCount"] > before, every=0.2)
        return before + 1

    def logs():
        return compose.run("logs", "--tail", "5", node)

    crash()
    compose.wait_ready()
    for code, file, text in ((72, "FORMAT", "999"), (71, "node.json", "damaged")):
        path = f"/var/lib/magpie/{file}"
        inside(f"cp {path} /tmp/intact && echo {text} >{path}")
        restarts = crash()
        wait_until("the log names the exit code", 60, lambda code=code: f"code {code} and is not restarted" in logs(), every=0.5)
        time.sleep(2)
        state = compose.inspect(node)
        assert state["State"]["Running"] and state["RestartCount"] == restarts, f"the container is in a restart loop: {state['State']}"
        inside(f"cp /tmp/intact {path}")
        compose.run("stop", node)
        assert (ended := compose.inspect(node)["State"]["ExitCode"]) == code, f"the container ended with {ended}"
        recover(compose)
    compose.run("stop", node)
    assert (ended := compose.inspect(node)["State"]["ExitCode"]) == 0, f"a regular stop ended with {ended}"
    recover(compose)


def test_without_a_quorum_the_dashboard_and_the_api_still_answer(compose):
    balancer_log = ["docker", "logs", "--since", str(time.time()), compose.container("balancer")]
    output(["docker", "kill", compose.container("node1"), compose.container("node2")], 30)
    try:
        wait_until("the balancer has no ready node", 30, lambda: "backend mqtt has no server" in output(balancer_log, 30), every=0.5)
        wait_until("the reason is served", 30, lambda: "no quorum" in compose.readiness().text)
        api = Api("127.0.0.1", compose.http, compose.settings["MAGPIE_API_TOKEN"], seconds=30)
        page = api.request("GET", "/")
        script = api.request("GET", "/dashboard/main.js")
        assert page.status == script.status == 200 and "<script" in page.text and script.body, "this is not the dashboard"
        assert api.get("/status")["node_name"] == "node3", "another node answers"
        assert "The control group has no leader" in str(api.alarms()), "no alarm names the cause"
    finally:
        recover(compose)


def test_a_node_is_recreated_with_another_address(compose):
    node = "node3"
    before = compose.address(node)[0]
    # Takes the address that is free now, so that the container cannot get it again.
    compose.run("rm", "--stop", "--force", node)
    squatter = output(["docker", "run", "--detach", "--rm", "--network", f"{compose.project}_default", "--entrypoint", "sleep",
                       IMAGE, "600"], 30).strip()
    try:
        compose.run("up", "--detach", "--no-build")
        ready = compose.wait_ready()
        after = compose.address(node)[0]
        assert before != after, f"{node} has its old address"
        through_the_balancer(compose)
    finally:
        output(["docker", "kill", squatter], 30)
    print(f"from {before} to {after}, ready after {ready:.1f} s")


def test_one_line_enables_users_and_tls_and_the_certificate_is_reloaded(compose):
    """The switch of `.env`: a certificate, a user and a rule, and nobody else gets in."""
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        ca = make_certificate(home)
        tls = home / "tls"
        tls.mkdir()
        shutil.copy(home / "server.pem", tls / "tls.crt")
        shutil.copy(home / "server.key", tls / "tls.key")
        # The nodes are another user than the one who runs this.
        for path, mode in ((home, 0o755), (tls, 0o755), (tls / "tls.key", 0o644)):
            path.chmod(mode)
        door, websocket = Door(base := free_ports(2), "tls", ca), Door(base + 1, "wss", ca)
        compose.environment |= {"COMPOSE_FILE": "docker-compose.yml:secure.yml", "TLS_DIR": str(tls), "MQTTS_PORT": str(int(door)),
                                "WSS_PORT": str(int(websocket))}
        compose.run("up", "--detach", "--no-build")
        ready = compose.wait_ready()
        compose.wait_balanced()
        refused(door)
        compose.inside("node1", "sh", "-c", "echo secret of anna | magpie ctl user add anna")
        compose.inside("node1", "sh", "-c", "magpie ctl acl add allow all 'home/#' --user anna")
        refused(door)
        refused(door, ("anna", "another"))
        refused(Door(compose.mqtt))
        # Through the balancer, so on whichever node.
        refused(websocket)
        clients = [Paho((door, websocket)[number % 2], 5, f"home{number}", user=("anna", "secret of anna")) for number in range(6)]
        for client in clients:
            client.subscribe(("home/#", 1))
        clients[0].publish("home/door", b"open", 1)
        for client in clients:
            assert [m.payload for m in client.take(1)] == [b"open"], "the message did not come"
        reload_certificate(compose, home, tls)
        clients[0].publish("home/door", b"closed", 1)
        for client in clients:
            assert b"closed" in [m.payload for m in client.take(1)], "a connection did not survive the reload"
            client.close()
    print(f"ready after {ready:.1f} s")


def reload_certificate(compose, home, tls):
    """With the command that secure.yml prints."""
    make_certificate(home)
    for source, target in (("server.pem", "tls.crt"), ("server.key", "tls.key")):
        shutil.copyfile(home / source, tls / target)
    (printed,) = re.findall(r"^#   (.*HUP.*)$", (compose.directory / "secure.yml").read_text(), re.MULTILINE)
    # Docker counts every signal that it sends itself as a manual stop, and then does not start the container after a reboot.
    assert "docker-compose exec" in printed and "docker-compose kill" not in printed, printed
    command = printed.replace("docker-compose", " ".join(compose.command))
    output(["sh", "-ec", command], 120, cwd=compose.directory, env=compose.environment)
    renewed = (tls / "tls.crt").read_text()
    port = int(compose.environment["MQTTS_PORT"])
    # So many connections reach every node.
    wait_until("all nodes serve the new certificate", 30, lambda: all(
        ssl.get_server_certificate(("127.0.0.1", port), timeout=10) == renewed for _ in range(24)))
