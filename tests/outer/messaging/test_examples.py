"""The examples of docs/ in Python and JavaScript are members of one chat, over TLS and in a browser, while each node is killed once.

Everybody gets every message once, also who was away. The code that a page shows is run as it stands there.
The suite needs Chromium, Node and OpenSSL.
"""

import contextlib
import os
import re
import shutil
import socket
import sqlite3
import subprocess
import sys
import threading
import time

import pytest

from kit import OUTER, ROOT
from kit.cluster import STEADY, Cluster
from kit.haproxy import balancing
from kit.mqtt.blocking import Client
from packets import CONNACK, packet
from report import Failure, wait_until

pytestmark = [pytest.mark.default, pytest.mark.browser]

DOCS = ROOT / "docs"
EXAMPLES = DOCS / "examples"
ARRIVES_WITHIN_S = 15
SAID_EVERY_S = 0.25


class Member:
    """An example that runs. What it prints is what it got; what it is told, it says."""

    def __init__(self, command, environment):
        self.lines, self.errors = [], []
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                                        env={**os.environ, **environment, "PYTHONUNBUFFERED": "1"})
        self.readers = [threading.Thread(target=read, args=where, daemon=True)
                        for where in ((self.process.stdout, self.lines), (self.process.stderr, self.errors))]
        for reader in self.readers:
            reader.start()

    def say(self, text):
        self.process.stdin.write(f"{text}\n")
        self.process.stdin.flush()

    def leave(self):
        """The end of its input: it goes when everything that it said is safe."""
        self.process.stdin.close()
        code = self.process.wait(ARRIVES_WITHIN_S)
        for reader in self.readers:
            reader.join()
        assert code == 0, f"ended with {code}: {self.errors}"

    def wait_for(self, *lines):
        with contextlib.suppress(Failure):
            wait_until("its lines", ARRIVES_WITHIN_S, lambda: set(lines) <= set(self.lines))
        assert set(lines) <= set(self.lines), f"{lines} did not all come, but {self.lines}; {self.errors}"

    def close(self):
        self.process.kill()
        self.process.wait()


def read(stream, lines):
    for line in stream:
        lines.append(line.rstrip("\n"))


class Chat:
    """The members, through balancers as phones and browsers come: `commands` has how each kind is started, with a name."""

    def __init__(self, cluster, home, tls, ws):
        self.home = home
        self.nodes = cluster.nodes
        self.members = {}
        self.said = []
        # Node looks for modules beside the file that asks for them.
        pages = self.home / "javascript"
        shutil.copytree(EXAMPLES / "javascript", pages)
        (pages / "node_modules").symlink_to(os.environ["NODE_PATH"])
        secure = f"mqtts://127.0.0.1:{tls}"
        self.commands = {
            "node": lambda name: ["node", pages / "terminal.mjs", name, secure],
            "archive": lambda name: [sys.executable, EXAMPLES / "python" / "archive.py", name, secure, self.home / "messages.db"],
            "browser": lambda name: ["node", OUTER / "examples_page.js", pages, name, f"ws://127.0.0.1:{ws}/mqtt"],
        }
        self.environment = dict.fromkeys(("SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS"), str(cluster.home / "ca.pem"))

    def close(self):
        for member in self.members.values():
            member.close()

    def start(self, name):
        """A name begins with its kind."""
        return Member(self.commands[name.split("-")[0]](name), self.environment)

    def join(self, *names):
        for name in names:
            self.members[name] = self.start(name)
        for name in names:
            self.wait_subscribed(f"chat-{name}")

    def wait_subscribed(self, client):
        wait_until(f"{client} has subscribed", 20, lambda: "chat/g/" in self.nodes[0].session(client))

    def leave(self, *names):
        for name in names:
            self.members.pop(name).leave()

    def talk(self, until):
        """Everybody speaks in turn until that is true."""
        while not until():
            for name, member in self.members.items():
                text = f"message {len(self.said)}"
                member.say(text)
                self.said.append(f"{name}: {text}")
            time.sleep(SAID_EVERY_S)

    def talk_while_nodes_die(self):
        for node in self.nodes:
            node.kill()
            came_back = time.monotonic() + 1.5
            self.talk(lambda at=came_back: time.monotonic() > at)
            node.start()
            self.talk(node.is_ready)

    def check_all_got_all(self):
        """A busy machine takes its time: what does not come while nothing else does is lost."""
        def count():
            return sum(len(member.lines) for member in self.members.values())

        def missing():
            return {name: lost for name, member in self.members.items() if (lost := set(self.said) - set(member.lines))}

        with contextlib.suppress(Failure):
            while missing():
                before = count()
                wait_until("more comes", ARRIVES_WITHIN_S, lambda before=before: count() > before)
        lacking = ", ".join(f"{name} lacks {len(lost)}, such as {min(lost)!r}" for name, lost in missing().items())
        refusals = [line for member in self.members.values() for line in member.lines + member.errors if line.startswith("not sent")]
        assert not lacking, f"of {len(self.said)} messages {lacking}; {refusals}"
        for name, member in self.members.items():
            assert len(member.lines) == len(self.said), f"{name} got {len(member.lines)} of {len(self.said)} messages"

    @contextlib.contextmanager
    def archived(self):
        """Two workers share the archive; at the end it has everything."""
        with contextlib.ExitStack() as ends:
            for name in ("archive-1", "archive-2"):
                ends.enter_context(contextlib.closing(self.start(name)))
                self.wait_subscribed(name)
            yield
            database = ends.enter_context(contextlib.closing(sqlite3.connect(self.home / "messages.db")))

            def kept():
                return {f"{sender}: {text}" for sender, text in database.execute("SELECT sender, text FROM messages")}

            wait_until("the archive has all messages", ARRIVES_WITHIN_S, lambda: kept() == set(self.said))


@pytest.fixture(scope="module")
def cluster(magpie):
    cluster = Cluster(magpie, 3, STEADY)
    cluster.ports = {transport: cluster.listen(transport) for transport in ("tls", "ws")}
    with cluster:
        yield cluster


@pytest.fixture
def members(cluster, tmp_path):
    with (
        balancing(cluster, cluster.ports["tls"]) as tls,
        balancing(cluster, cluster.ports["ws"]) as ws,
        contextlib.closing(Chat(cluster, tmp_path, tls, ws)) as chat,
    ):
        yield chat


def test_node_and_a_browser_get_every_message_while_each_node_dies_once(cluster, members):
    with members.archived():
        members.join("node-asleep")
        members.leave("node-asleep")
        members.join("node", "browser")
        # Whoever may publish can send anything; it must stop nobody.
        with contextlib.closing(Client(cluster.nodes[0].mqtt, "stranger", version=4)) as stranger:
            for payload in (b"no JSON", b"[]", b'{"id": 1}', b"null"):
                stranger.publish("chat/g/42", payload)
        members.talk_while_nodes_die()
        members.join("node-asleep")
        members.check_all_got_all()
        members.leave(*list(members.members))
        print(f"{len(members.said)} messages to 3 members and an archive")


def test_the_older_of_two_members_with_one_name_ends(members):
    members.join("node-twice")
    older = members.members["node-twice"]
    members.join("node-twice")
    wait_until("the older one ends", ARRIVES_WITHIN_S, lambda: older.process.poll() is not None)
    wait_until("it says why", ARRIVES_WITHIN_S, lambda: older.errors == ["this chat is open elsewhere"])
    members.leave("node-twice")


def test_no_message_is_lost_with_a_connection_while_mqtt_js_resends(cluster, members):
    """A mock server drops two connections without a PUBACK, and then relays to a node. MQTT.js gives up what is published during the second."""
    def accept_until_first_message(server):
        connection, _ = server.accept()
        connection.settimeout(ARRIVES_WITHIN_S)
        connection.recv(4096)
        connection.sendall(packet(CONNACK, bytes(3)))
        received = b""
        while b"first" not in received:
            received += (more := connection.recv(4096))
            assert more, "the example closed its connection"
        return connection

    def relay(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(4096):
                target.sendall(data)

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(2 * ARRIVES_WITHIN_S)
        members.join("node-reader")
        command = [*members.commands["node"]("resender")[:-1], f"mqtt://127.0.0.1:{server.getsockname()[1]}"]
        with contextlib.closing(Member(command, {})) as sender:
            sender.say("first")
            accept_until_first_message(server).close()
            with accept_until_first_message(server):
                sender.say("second")
                time.sleep(0.5)
            with server.accept()[0] as client, socket.create_connection(("127.0.0.1", cluster.nodes[0].mqtt)) as node:
                for ends in ((client, node), (node, client)):
                    threading.Thread(target=relay, args=ends, daemon=True).start()
                members.members["node-reader"].wait_for("resender: first", "resender: second")


def test_the_program_for_beginners_gets_what_was_said_while_it_was_offline(cluster, tmp_path):
    """The program of the Korean page, as it stands there: who was away gets what was said."""
    page = (DOCS / "ko" / "README.md").read_text()
    program = tmp_path / "chat.py"
    program.write_text(re.search(r"^```python\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)[1].replace("1883", str(cluster.nodes[0].mqtt)))

    def member(name):
        return contextlib.closing(Member([sys.executable, program, name], {}))

    with member("민지") as minji:
        minji.wait_for("[민지 님이 접속했습니다]")
        minji.leave()
    with member("준호") as junho:
        junho.wait_for("[준호 님이 접속했습니다]")
        junho.say("안녕")
        junho.say("어디 갔어?")
        junho.leave()
    with member("민지") as minji:
        minji.wait_for("준호: 안녕", "준호: 어디 갔어?")
