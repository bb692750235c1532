"""Runs the commands of docs/tutorials/compose.md as they are written, while two people chat in browsers."""

import contextlib
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from clients import Paho
from deployment.compose.project import IMAGE, NODES, TIMING, Compose, refused
from kit import ROOT
from kit.api import Api, Http
from kit.messenger_page import Device, becomes
from kit.programs import output
from kit.runner.isolation import INTERFACES
from report import wait_until

pytestmark = [pytest.mark.default, pytest.mark.docker, pytest.mark.interfaces, pytest.mark.story, pytest.mark.timeout(1700)]

FIVE_NODES = (*NODES, "node4", "node5")


@pytest.fixture(scope="module")
def compose(request, long):
    """With --long, the tutorial has no .env, and so compiles its image."""
    output([ROOT / ".ci/images", "node", "python", *["rust"] * long], 900)
    with Compose("tutorial", "docker compose") as compose, compose.logged(request.session):
        if not long:
            compose.set(NODE_IMAGE=IMAGE, **TIMING)
        yield compose


@pytest.fixture(scope="module")
def tutorial(compose):
    with contextlib.ExitStack() as ends:
        yield Tutorial(compose, ends)


def blocks_of(page):
    return re.findall(r"```sh\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)


class Tutorial:
    def __init__(self, compose, ends):
        self.compose = compose
        self.ends = ends
        self.blocks = iter(blocks_of("tutorials/compose.md"))
        self.sent = []
        # The steps set these.
        self.anna = self.ben = self.token = None

    def chat_during_next_block(self):
        with ThreadPoolExecutor(1) as pool:
            command = pool.submit(self.compose.shell, next(self.blocks))
            times = []
            while not command.done():
                times.append(self.exchange())
                time.sleep(2)
            command.result()
        times += [self.exchange(), self.exchange()]
        print(f"{len(times)} messages, the slowest in {max(times):.1f} s")

    def exchange(self):
        """The two write in turn. Returns the time until both pages show the message as published."""
        started = time.monotonic()
        self.sent.append(f"message {len(self.sent)}")
        (self.anna, self.ben)[len(self.sent) % 2].write(self.sent[-1])
        for device in (self.anna, self.ben):
            becomes("the last messages", lambda device=device: device.texts()[-10:], self.sent[-10:], 120)
        return time.monotonic() - started

    def has_members(self, names):
        members = {node["name"]: node["state"] for node in self.compose.ctl("nodes")["nodes"]}
        assert members == dict.fromkeys(names, "up"), f"the members are {members}"

    def occupy(self, count):
        """Connects further clients for a moment, and returns their nodes."""
        script = f"import broker, time; [print(broker.token(f'probe{{number}}', f'probe{{number}}', int(time.time()))) for number in range({count})]"
        tokens = self.compose.inside("backend", "env", "PYTHONPATH=/messenger", "python", "-c", script).split()
        with contextlib.ExitStack() as clients:
            for number, token in enumerate(tokens):
                clients.callback(Paho(self.compose.ws, 5, f"probe{number}", user=(f"probe{number}", token)).close)
            return {client["node"] for client in self.compose.clients() if client["id"].startswith("probe")}

    def has_all_messages(self):
        api = Api("127.0.0.1", self.compose.http, self.token)
        deadline = time.monotonic() + 60
        # Leaders and replicas still move after a start.
        while (response := api.attempt("GET", "/messages/chat%2Fanna:ben?limit=1000")).status == 503 and time.monotonic() < deadline:
            time.sleep(1)
        assert response.status == 200, response.text
        assert [message["payload"] for message in reversed(response.json["messages"])] == self.sent
        print(f"{len(self.sent)} messages, each once and in order")

    def browsers(self, count):
        """Chromium aborts its requests when a container starts. So it gets its own network namespace, and relays to the published ports."""
        def spawn(*command):
            process = self.ends.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
            self.ends.callback(process.kill)
            return process

        holder = spawn("unshare", "--net", "sh", "-ec", f"{INTERFACES} echo; exec sleep 7200")
        assert holder.stdout.readline(), "a network namespace needs root"
        enter = ["nsenter", "--net", "--target", str(holder.pid)]
        for port in (self.compose.page, int(self.compose.ws)):
            spawn("socat", f"UNIX-LISTEN:{self.compose.home}/{port},fork", f"TCP:127.0.0.1:{port}")
            spawn(*enter, "socat", f"TCP-LISTEN:{port},fork", f"UNIX:{self.compose.home}/{port}")
        return [self.ends.enter_context(contextlib.closing(Device(f"http://127.0.0.1:{self.compose.page}", enter))) for _ in range(count)]


def test_an_image_is_made_from_the_binary(magpie):
    assert output(["docker", "run", "--rm", IMAGE, "--version"]) == output([magpie, "--version"])


@pytest.mark.timeout(3900)
def test_one_command_starts_the_messenger(tutorial, compose):
    # Compose would reuse the image of an earlier run, with the example as it was then.
    compose.shell("docker image rm --force magpiemq-messenger:local || true")
    compose.shell(next(tutorial.blocks), 2700, compose.home)
    wait_until("the page is served", 120, lambda: Http("127.0.0.1", compose.page, seconds=3).request("GET", "/").status == 200)
    tutorial.token = compose.shell(next(tutorial.blocks)).strip()
    assert re.fullmatch("[0-9a-f]{64}", tutorial.token), f"the token is {tutorial.token}"
    refused(compose.mqtt)
    compose.refuses(f"NODE_IMAGE={IMAGE} docker compose run --rm node1 check-config", "anonymous clients would be accepted")


def test_docker_answers_the_lookups_of_absent_nodes_itself(compose):
    """If Docker forwards the query, it answers with SERVFAIL or not at all, and newer versions log the failure."""
    query = bytes.fromhex("0001 0100 0001 0000 0000 0000") + b"\x07node4-2\x00" + bytes.fromhex("0001 0001")
    script = f"import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.sendto({query!r}, ('127.0.0.11', 53)); print(s.recv(512)[3] & 15)"
    balancer = compose.inspect("balancer")["State"]["Pid"]
    code = output(["nsenter", "--net", "--target", str(balancer), sys.executable, "-c", script], 30).strip()
    assert code in ("0", "3"), f"the response code is {code}, and neither NOERROR nor NXDOMAIN"


def test_two_people_chat_through_the_load_balancer(tutorial):
    tutorial.anna, tutorial.ben = tutorial.browsers(2)
    tutorial.anna.log_in("anna", "Sign up")
    tutorial.ben.log_in("ben", "Sign up")
    tutorial.anna.begin("@ben")
    tutorial.ben.enter("anna")
    tutorial.exchange()


def test_the_chat_continues_while_its_node_is_killed(tutorial, compose):
    def is_one_on_node2():
        if any(client["node"] == "node2" for client in compose.clients()):
            return True
        # The load balancer gives each new connection to the next node.
        tutorial.anna.network(False)
        tutorial.anna.network(True)
        tutorial.exchange()
        return False

    wait_until("one of the two is connected to the node that is killed", 180, is_one_on_node2)
    tutorial.chat_during_next_block()
    assert not compose.inspect("node2")["State"]["Running"], "node2 still runs"
    tutorial.chat_during_next_block()


@pytest.mark.long
def test_the_cluster_grows_and_the_load_balancer_uses_all_five_nodes(tutorial):
    tutorial.chat_during_next_block()
    tutorial.has_members(FIVE_NODES)
    becomes("the nodes that get clients", lambda: tutorial.occupy(20), set(FIVE_NODES), 60)


@pytest.mark.long
def test_a_setting_of_the_env_file_takes_effect_in_a_rolling_restart(tutorial, compose):
    balancer = compose.container("balancer")
    tutorial.chat_during_next_block()
    for node in FIVE_NODES:
        settings = compose.inside(node, "magpie", "check-config", "--print")
        assert re.search(r"(?m)^session.publish_rate = 50\b", settings), f"{node} has the old setting"
    assert compose.container("balancer") == balancer, "the load balancer was recreated, which closes every connection"


@pytest.mark.long
def test_the_cluster_shrinks_to_three_nodes(tutorial, compose):
    tutorial.chat_during_next_block()
    tutorial.has_members(NODES)
    assert not [name for name in compose.owned("volume") if re.search("node[45]", name)], "a volume is left"


@pytest.mark.long
def test_after_down_and_up_the_secrets_and_all_messages_are_kept(tutorial, compose):
    compose.shell(next(tutorial.blocks))
    tutorial.exchange()
    tutorial.exchange()
    tutorial.has_members(NODES)
    assert not compose.owned("container", "service=node4"), "a removed node is back"
    tutorial.has_all_messages()


def test_the_backend_gets_push_events(tutorial, compose):
    tutorial.ben.evaluate("""fetch('/api/push', {method: 'PUT', headers: {'Content-Type': 'application/json'}, body: '{"address": "phone"}'})""")
    tutorial.ben.close()
    tutorial.sent.append("are you there?")
    tutorial.anna.write(tutorial.sent[-1])
    logs = f"docker logs {compose.container('push')}"
    wait_until("the phone is notified", 120, lambda: "anna: are you there?" in compose.shell(logs), every=1)


@pytest.mark.long
def test_the_last_command_removes_everything(tutorial, compose):
    tutorial.anna.close()
    compose.inside("node1", "sh", "-c", "mkdir /tmp/backups && magpie ctl backup /tmp/backups")
    compose.shell("docker compose cp node1:/tmp/backups . && chown -R 10001 backups")
    (last,) = tutorial.blocks
    compose.shell(last)
    left = [name for kind in ("container", "network", "volume") for name in compose.owned(kind)]
    assert not left, f"{left} are left"


@pytest.mark.long
def test_the_commands_of_the_guide_restore_the_messages_from_a_backup(tutorial, compose):
    (block,) = [block for block in blocks_of("guides/compose.md") if " restore " in block]
    compose.shell(f"BACKUP_DIR=$PWD/backups\n{block}")
    compose.wait_ready()
    tutorial.token = compose.shell("./cluster token").strip()
    tutorial.has_all_messages()
