"""A chat that goes on during a rolling upgrade. Each acknowledged message must reach its history, a replay, a member's devices, a sink and a
bridge, in order. Meanwhile the member's read marker moves, and the messages of a second topic are edited, deleted and scheduled.
After each step, the nodes must agree on the changed chats, serve watches, announce an erasure, dump the chat, and write a backup by partition."""

import contextlib
import itertools
import json
import re
import tempfile
import threading
import time
from dataclasses import replace

import packets
from kit import webhook
from kit.api import path
from kit.chats import marker_path
from kit.mqtt.background import Recorder
from kit.mqtt.blocking import Client
from report import Failure, check, wait_until
from storage.inspection import history
from storage.stored.features import BEN, other_broker

TOPIC = "chat/42"
AMENDED = "chat/amended"
WATCHED = "chat/watched"
PASSWORD = "correct horse"
WITHIN_S = 60


def texts_of(messages):
    return [message.payload.decode() for message in messages]


def next_of_chats(client):
    """The next answer or notice. A member also receives the messages of its chats."""
    while not (packet := client.receive(packets.PUBLISH)).topic.startswith("$chats/"):
        pass
    return json.loads(packet.payload)


class Chat:
    """Sets the chat up with `magpie`, the binary of the running release. `slowdown` multiplies the pauses between actions."""

    def __init__(self, cluster, magpie, slowdown):
        self.nodes, self.magpie = cluster.nodes, magpie
        self.slowdown = slowdown
        self.ids, self.texts, self.at_sink = [], [], []
        self.at_offline_device, self.amended, self.scheduled = [], [], []
        self.read = 0
        self.ends = contextlib.ExitStack()

    def start(self):
        node = self.nodes[0]
        url = self.ends.enter_context(webhook.receiving(self._take))
        # The rule and the sink cover the other clients' load too.
        for topics in ("chat/#", "t/#"):
            self._ctl("history", "set", topics, "--for", "1d", "--edit-within", "1h", "--announce-erasures", "--user-bytes-per-day", "1GiB")
        self._ctl("sink", "add", "archive", "--filter", "chat/#", "--filter", "t/#", "--url", url, "--pause-senders", 7)
        url, self.beyond_bridge = self.ends.enter_context(other_broker(self.magpie))
        self._ctl("sink", "add", "bridge", "--filter", TOPIC, "--url", url, "--rate", "1000")
        self._ctl("user", "add", "ben", stdin=BEN[3])
        self._ctl("membership", "add", "ben", TOPIC)
        self._ctl("user", "add", "dan", stdin=PASSWORD)
        node.api.call("POST", "/memberships", {"add": [{"user": user, "filter": WATCHED, "receipts": True} for user in ("dan", "eve")]})
        self.sync = node.api.chats("ben")["sync"]
        self.stays = self.ends.enter_context(self._device("online", 0))
        with self._device("offline", 1) as device:
            self._publish()
        self.at_offline_device += device.got

    def stop(self):
        self.ends.close()

    @contextlib.contextmanager
    def going_on(self):
        """Publishes, marks, amends, and lets another user join and leave, until the block ends."""
        done, failures = threading.Event(), []

        def repeat(action, pause_s):
            try:
                while not done.wait(pause_s * self.slowdown):
                    action()
            except Failure as failure:
                failures.append(failure)

        actions = (self._publish, 0.05), (self._join_and_leave, 1), (self._mark, 1), (self._amend, 1)
        threads = [threading.Thread(target=repeat, args=one) for one in actions]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            done.set()
            for thread in threads:
                thread.join()
        check(not failures, f"{failures}")

    def verify(self):
        for node in self.nodes:
            check(self._history(node) == self.ids[1:], f"the history on {node.name} differs from the {len(self.ids)} acknowledged messages")
            self._verify_marker(node)
            self._verify_amendments(node)
            self._verify_dump(node)
        self._verify_changes()
        self._verify_watches()
        self._verify_erasure_notice()
        with tempfile.TemporaryDirectory(prefix="magpie-outer-") as backups:
            self._ctl("backup", backups, "--per-partition")
        self._check_arrival("the online device", lambda: texts_of(self.stays.got), self.texts)
        with self._device("offline", 1) as device:
            self._check_arrival("the offline device", lambda: texts_of(self.at_offline_device + device.got), self.texts)
        self.at_offline_device += device.got
        self._check_arrival("the sink", self.at_sink.copy, self.texts)
        self._check_arrival("the bridge", lambda: texts_of(self.beyond_bridge), self.texts)
        with self._device("replay", 2, is_persistent=False) as device:
            device.subscribe([f"$from/{self.ids[0]}/{TOPIC}"])
            self._check_arrival("the replay", lambda: texts_of(device.got), self.texts[1:])
        members = self.nodes[0].api.get("/memberships", filter=TOPIC)["memberships"]
        check([member["user"] for member in members] == ["ben"], f"the members are {members}")
        return f"{len(self.ids)} messages in history, a replay, two devices of a member, a sink and a bridge; {len(self.scheduled)} edited, deleted and scheduled"

    def _verify_marker(self, node):
        [row] = node.api.chats("ben", count_max=1000)["chats"]
        expected = self.ids[self.read - 1], min(len(self.ids) - self.read, 1000), self.ids[-1]
        check((row["read"], row["unread"], row["newest"]["id"]) == expected, f"{self.read} of {len(self.ids)} are read, but {node.name} has {row}")

    def _verify_changes(self):
        """The chat has changed since the `sync` of the previous step, and not since that of another node."""
        for node, expected in zip(self.nodes, ([TOPIC], [], []), strict=True):
            page = node.api.chats("ben", since=self.sync)
            check([row["topic"] for row in page["chats"]] == expected and not page.get("reset"), f"the changes on {node.name} are {page}")
            self.sync = page["sync"]

    def _verify_watches(self):
        """A watch on each node sees a marker that is moved through the next node."""
        for node, other in itertools.pairwise([*self.nodes, self.nodes[0]]):
            read = other.api.publish(WATCHED, "seen")
            with contextlib.closing(Client(node.mqtt, f"watcher-{node.name}", username="dan", password=PASSWORD)) as client:
                client.send(packets.publish(f"$chats/{WATCHED}", b'{"watch": true}'))
                answer = next_of_chats(client)
                check([it["user"] for it in answer.get("members", [])] == ["dan", "eve"], f"a watch on {node.name} begins with {answer}")
                other.api.call("PUT", marker_path("eve", WATCHED), {"read": read})
                notice = next_of_chats(client)
                check(notice == {"event": "member_read", "topic": WATCHED, "user": "eve", "read": read}, f"a watch on {node.name} got {notice}")

    def _verify_erasure_notice(self):
        erased = self._send(WATCHED, f"erased {len(self.ids)}")
        self._ctl("erasure", "message", WATCHED, erased)
        for node in self.nodes:
            *_, previous, notice = history(node.api, WATCHED)
            check(previous["id"] != erased and f"message:{erased}" in json.dumps(notice), f"after an erasure, {node.name} has {previous} and {notice}")

    def _verify_dump(self, node):
        lines = map(json.loads, node.ctl("dump", "--topic", TOPIC, magpie=self.magpie).stdout.splitlines())
        check([it["id"] for it in lines if it["type"] == "message"] == self.ids, f"the dump on {node.name} differs from the acknowledged messages")

    def _verify_amendments(self, node):
        wait_until("the scheduled messages are published or cancelled", WITHIN_S, lambda: not node.api.get("/delayed")["messages"], every=0.2)
        messages = history(node.api, AMENDED)
        due = [it["payload"] for it in messages if it["payload"] in self.scheduled]
        check(sorted(due) == sorted(self.scheduled), f"{node.name} has {due} of {len(self.scheduled)} scheduled messages")
        found = [(it["id"], it.get("edits"), it.get("deletes")) for it in messages if it["payload"] not in self.scheduled]
        check(found == self.amended, f"the edits and deletes on {node.name} differ in {set(found) ^ set(self.amended) or 'order'}")

    def _device(self, name, number, is_persistent=True):
        """A device of the member. A persistent session gets the chat through the membership alone."""
        return contextlib.closing(Recorder(f"member-{name}", self.nodes[number], is_persistent, BEN[1::2], version=4))

    def _ctl(self, *arguments, **options):
        self.nodes[0].ctl(*arguments, magpie=self.magpie, **options)

    def _take(self, body):
        self.at_sink.extend(re.findall(r"chat message \d+", body.decode()))
        return 204

    def _request(self, method, route, body=None):
        """Tries the nodes in turn until one succeeds."""
        deadline = time.monotonic() + WITHIN_S
        for node in itertools.islice(itertools.cycle(self.nodes), len(self.ids) % len(self.nodes), None):
            response = replace(node.api, seconds=15).attempt(method, route, body)
            if 200 <= response.status < 300:
                return response.json
            check(time.monotonic() < deadline, f"{method} {route} keeps failing: {response.status} {response.text}")
            time.sleep(0.1)

    def _send(self, topic, text, **fields):
        return self._request("POST", "/publish", {"topic": topic, "payload": text, "qos": 1, "key": text, **fields})["id"]

    def _publish(self):
        text = f"chat message {len(self.ids)}"
        self.ids.append(self._send(TOPIC, text))
        self.texts.append(text)

    def _mark(self):
        """Leaves half of the messages unread, so that the count covers those of earlier steps."""
        self.read = len(self.ids) // 2 + 1
        self._request("PUT", marker_path("ben", TOPIC), {"read": self.ids[self.read - 1]})

    def _amend(self):
        number = len(self.scheduled)
        kept, deleted = self._send(AMENDED, f"kept {number}"), self._send(AMENDED, f"deleted {number}")
        edit, delete = self._send(AMENDED, f"edit {number}", edits=kept), self._send(AMENDED, f"delete {number}", deletes=deleted)
        self.amended += [(kept, None, None), (edit, kept, None), (delete, None, deleted)]
        self.scheduled.append(f"scheduled {number}")
        self._send(AMENDED, self.scheduled[-1], delay_s=2)
        self._send(AMENDED, f"cancel {number}", deletes=self._send(AMENDED, f"cancelled {number}", delay_s=3600))

    def _join_and_leave(self):
        self._request("POST", "/memberships", {"add": [{"user": "cem", "filter": TOPIC}]})
        self._request("POST", "/memberships", {"remove": [{"user": "cem", "filter": TOPIC}]})

    def _history(self, node):
        """The ids after the first message."""
        pages = list(node.api.pages(path("messages", TOPIC), limit=1000, after=self.ids[0]))
        check(not any(page["gap"] for page in pages), f"{node.name} reports a gap")
        return [message["id"] for page in pages for message in page["messages"]]

    @staticmethod
    def _check_arrival(name, received, expected):
        """Redeliveries are allowed; the first arrivals are in order."""
        wait_until(f"{name} has the last message", WITHIN_S, lambda: expected[-1] in received())
        first = list(dict.fromkeys(received()))
        check(first == expected, f"{name} lacks {set(expected) - set(first)}, has {set(first) - set(expected)} too many, or is out of order")
