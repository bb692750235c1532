"""Runs the commands of docs/tutorials/compose.md as they are written, while two people chat in browsers."""

import contextlib
import json
import re
import subprocess
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from broker_cluster import refused
from project import IMAGE, NODES, ROOT, TIMING

from clients import Paho
from nodes import http
from page.device import Device, becomes
from report import check, wait_until
from run import ISOLATED

FIVE_NODES = (*NODES, "node4", "node5")


def run(suite, compose, is_long):
    if not is_long:
        compose.set(NODE_IMAGE=IMAGE, **TIMING)
    with contextlib.ExitStack() as ends:
        tutorial = Tutorial(compose, ends)
        steps = (
            ("one command starts the messenger", tutorial.start),
            ("two people chat through the load balancer", tutorial.meet),
            ("the chat continues while its node is killed", tutorial.kill),
            ("the cluster grows, and the load balancer uses all five nodes", tutorial.grow),
            ("a setting of .env takes effect in a rolling restart", tutorial.restart),
            ("the cluster shrinks to three nodes", tutorial.shrink),
            ("after `down` and `up`, the secrets and all messages are kept", tutorial.resume),
            ("the backend gets push events", tutorial.push),
            ("the last command removes everything", tutorial.remove),
            ("the guide's commands restore the messages from a backup", tutorial.restore),
        )
        # Each step continues where the previous one has ended.
        all(suite.step(name, step) for name, step in steps)


def blocks_of(page):
    return re.findall(r"```sh\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)


class Tutorial:
    def __init__(self, compose, ends):
        self.compose = compose
        self.ends = ends
        self.blocks = iter(blocks_of("tutorials/compose.md"))
        self.sent = []

    def start(self):
        # Compose would reuse the image of an earlier run, with the example as it was then.
        self.compose.shell("docker image rm --force magpiemq-messenger:local || true")
        self.compose.shell(next(self.blocks), 2700, self.compose.home)
        wait_until("the page is served", 120, lambda: http(self.compose.page, "/")[0] == 200)
        self.token = self.compose.shell(next(self.blocks)).strip()
        check(re.fullmatch("[0-9a-f]{64}", self.token), f"the token is {self.token}")
        refused(self.compose.mqtt)
        self.compose.refuses(f"NODE_IMAGE={IMAGE} docker compose run --rm node1 check-config", "anonymous clients would be accepted")

    def meet(self):
        self.anna, self.ben = self.browsers(2)
        self.anna.log_in("anna", "Sign up")
        self.ben.log_in("ben", "Sign up")
        self.anna.begin("@ben")
        self.ben.enter("anna")
        self.exchange()

    def kill(self):
        def is_one_on_node2():
            if any(client["node"] == "node2" for client in self.compose.clients()):
                return True
            # The load balancer gives each new connection to the next node.
            self.anna.network(False)
            self.anna.network(True)
            self.exchange()
            return False

        wait_until("one of the two is connected to the node that is killed", 180, is_one_on_node2)
        remark = self.chat_during_next_block()
        check(not self.compose.inspect("node2")["State"]["Running"], "node2 still runs")
        self.chat_during_next_block()
        return remark

    def grow(self):
        remark = self.chat_during_next_block()
        self.has_members(FIVE_NODES)
        becomes("the nodes that get clients", lambda: self.occupy(20), set(FIVE_NODES), 60)
        return remark

    def restart(self):
        balancer = self.compose.container("balancer")
        remark = self.chat_during_next_block()
        for node in FIVE_NODES:
            settings = self.compose.inside(node, "magpie", "check-config", "--print")
            check(re.search(r"(?m)^session.publish_rate = 50\b", settings), f"{node} has the old setting")
        check(self.compose.container("balancer") == balancer, "the load balancer was recreated, which closes every connection")
        return remark

    def shrink(self):
        remark = self.chat_during_next_block()
        self.has_members(NODES)
        check(not [name for name in self.compose.owned("volume") if re.search("node[45]", name)], "a volume is left")
        return remark

    def resume(self):
        self.compose.shell(next(self.blocks))
        self.exchange()
        self.exchange()
        self.has_members(NODES)
        check(not self.compose.owned("container", "service=node4"), "a removed node is back")
        return self.has_all_messages()

    def has_all_messages(self):
        stored = [message["payload"] for message in reversed(self.api("/messages/chat%2Fanna:ben?limit=1000")["messages"])]
        check(stored == self.sent, f"{len(self.sent)} messages were sent, and the history has {stored}")
        return f"{len(stored)} messages, each once and in order"

    def push(self):
        self.ben.evaluate("""fetch('/api/push', {method: 'PUT', headers: {'Content-Type': 'application/json'}, body: '{"address": "phone"}'})""")
        self.ben.close()
        self.sent.append("are you there?")
        self.anna.write(self.sent[-1])
        logs = f"docker logs {self.compose.container('push')}"
        wait_until("the phone is notified", 120, lambda: "anna: are you there?" in self.compose.shell(logs), every=1)

    def remove(self):
        self.anna.close()
        self.compose.inside("node1", "sh", "-c", "mkdir /tmp/backups && magpie ctl backup /tmp/backups")
        self.compose.shell("docker compose cp node1:/tmp/backups . && chown -R 10001 backups")
        (last,) = self.blocks
        self.compose.shell(last)
        left = [name for kind in ("container", "network", "volume") for name in self.compose.owned(kind)]
        check(not left, f"{left} are left")

    def restore(self):
        (block,) = [block for block in blocks_of("guides/compose.md") if " restore " in block]
        self.compose.shell(f"BACKUP_DIR=$PWD/backups\n{block}")
        self.compose.wait_ready()
        self.token = self.compose.shell("./cluster token").strip()
        return self.has_all_messages()

    def chat_during_next_block(self):
        with ThreadPoolExecutor(1) as pool:
            command = pool.submit(self.compose.shell, next(self.blocks))
            times = []
            while not command.done():
                times.append(self.exchange())
                time.sleep(2)
            command.result()
        times += [self.exchange(), self.exchange()]
        return f"{len(times)} messages, the slowest in {max(times):.1f} s"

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
        check(members == dict.fromkeys(names, "up"), f"the members are {members}")

    def occupy(self, count):
        """Connects further clients for a moment, and returns their nodes."""
        script = f"import broker; [print(broker.token(f'probe{{number}}', f'probe{{number}}', 600)) for number in range({count})]"
        tokens = self.compose.inside("backend", "env", "PYTHONPATH=/messenger", "python", "-c", script).split()
        with contextlib.ExitStack() as clients:
            for number, token in enumerate(tokens):
                clients.callback(Paho(self.compose.ws, 5, f"probe{number}", user=(f"probe{number}", token)).close)
            return {client["node"] for client in self.compose.clients() if client["id"].startswith("probe")}

    def api(self, path):
        request = urllib.request.Request(f"http://127.0.0.1:{self.compose.http}/api/v1{path}", headers={"Authorization": f"Bearer {self.token}"})
        deadline = time.monotonic() + 60
        while True:
            try:
                with urllib.request.urlopen(request, timeout=60) as answer:
                    return json.load(answer)
            except urllib.error.HTTPError as error:
                # Leaders and replicas still move after a start.
                check(error.code == 503 and time.monotonic() < deadline, f"{path}: {error.code} {error.read()}")
                time.sleep(1)

    def browsers(self, count):
        """Chromium aborts its requests when a container starts. So it gets its own network namespace, and relays to the published ports."""
        def spawn(*command):
            process = self.ends.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
            self.ends.callback(process.kill)
            return process

        holder = spawn(*ISOLATED, "sh", "-c", "echo; exec sleep 7200")
        check(holder.stdout.readline(), "a network namespace needs root")
        enter = ["nsenter", "--net", "--target", str(holder.pid)]
        for port in (self.compose.page, int(self.compose.ws)):
            spawn("socat", f"UNIX-LISTEN:{self.compose.home}/{port},fork", f"TCP:127.0.0.1:{port}")
            spawn(*enter, "socat", f"TCP-LISTEN:{port},fork", f"UNIX:{self.compose.home}/{port}")
        return [self.ends.enter_context(contextlib.closing(Device(f"http://127.0.0.1:{self.compose.page}", enter))) for _ in range(count)]
