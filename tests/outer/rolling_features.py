"""A chat that goes on during a rolling upgrade. Each acknowledged message must reach its history, a replay, a member's devices and a sink, in order."""

import contextlib
import itertools
import json
import re
import threading
import time
import urllib.parse
import urllib.request
from http.client import HTTPException

import webhook
from mqtt_kit.background import Recorder
from report import Failure, check, wait_until
from stored_features import BEN, ctl

TOPIC = "chat/42"
QUOTED = urllib.parse.quote(TOPIC, safe="")
WITHIN_S = 60


def api(node, method, path, body=None):
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {node.token}"}
    request = urllib.request.Request(f"http://{node.host}:{node.http}/api/v1{path}", data, headers, method=method)
    with urllib.request.urlopen(request, timeout=15) as response:
        return json.loads(response.read() or "null")


def texts_of(messages):
    return [message.payload.decode() for message in messages]


class Chat:
    """Sets the chat up with `magpie`, the binary of the running release."""

    def __init__(self, cluster, magpie):
        self.nodes, self.magpie = cluster.nodes, magpie
        self.ids, self.texts, self.at_sink = [], [], []
        self.at_offline_device = []
        self.ends = contextlib.ExitStack()

    def start(self):
        node = self.nodes[0]
        url = self.ends.enter_context(webhook.receiving(self._take))
        # The rule and the sink cover the other clients' load too.
        for topics in ("chat/#", "t/#"):
            ctl(self.magpie, node, "history", "set", topics, "--for", "1d")
        ctl(self.magpie, node, "sink", "add", "archive", "--filter", "chat/#", "--filter", "t/#", "--url", url)
        ctl(self.magpie, node, "user", "add", "ben", stdin=BEN[3])
        ctl(self.magpie, node, "membership", "add", "ben", TOPIC)
        self.stays = self.ends.enter_context(self._device("online", 0))
        with self._device("offline", 1) as device:
            self._publish()
        self.at_offline_device += device.got

    def stop(self):
        self.ends.close()

    @contextlib.contextmanager
    def going_on(self):
        """Publishes, and lets another user join and leave, until the block ends."""
        done, failures = threading.Event(), []

        def repeat(action, pause_s):
            try:
                while not done.wait(pause_s):
                    action()
            except Failure as failure:
                failures.append(failure)

        threads = [threading.Thread(target=repeat, args=one) for one in ((self._publish, 0.05), (self._join_and_leave, 1))]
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
        self._check_arrival("the online device", lambda: texts_of(self.stays.got), self.texts)
        with self._device("offline", 1) as device:
            self._check_arrival("the offline device", lambda: texts_of(self.at_offline_device + device.got), self.texts)
        self.at_offline_device += device.got
        self._check_arrival("the sink", self.at_sink.copy, self.texts)
        with self._device("replay", 2, is_persistent=False) as device:
            device.subscribe([f"$from/{self.ids[0]}/{TOPIC}"])
            self._check_arrival("the replay", lambda: texts_of(device.got), self.texts[1:])
        members = api(self.nodes[0], "GET", f"/memberships?filter={QUOTED}")["memberships"]
        check([member["user"] for member in members] == ["ben"], f"the members are {members}")
        return f"{len(self.ids)} messages in history, a replay, two devices of a member and a sink"

    def verify_marker(self):
        """The oldest history files have no filter of their topics."""
        for marked in (0, 1, len(self.ids) - 1):
            if marked:
                self._request("PUT", f"/users/ben/chats/{QUOTED}", {"read": self.ids[marked - 1]})
            [row] = self._request("GET", "/users/ben/chats?count_max=1000")["chats"]
            check((row["unread"], row["newest"]["id"]) == (min(len(self.ids) - marked, 1000), self.ids[-1]), f"{marked} of {len(self.ids)} are read: {row}")

    def _device(self, name, number, is_persistent=True):
        """A device of the member. A persistent session gets the chat through the membership alone."""
        return contextlib.closing(Recorder(f"member-{name}", self.nodes[number], is_persistent, BEN[1::2], version=4))

    def _take(self, body):
        self.at_sink.extend(re.findall(r"chat message \d+", body.decode()))
        return 204

    def _request(self, method, path, body=None):
        """Tries the nodes in turn until one succeeds."""
        deadline = time.monotonic() + WITHIN_S
        for node in itertools.islice(itertools.cycle(self.nodes), len(self.ids) % len(self.nodes), None):
            try:
                return api(node, method, path, body)
            except (OSError, HTTPException) as error:
                check(time.monotonic() < deadline, f"{method} {path} keeps failing: {error}")
                time.sleep(0.1)

    def _publish(self):
        text = f"chat message {len(self.ids)}"
        self.ids.append(self._request("POST", "/publish", {"topic": TOPIC, "payload": text, "qos": 1, "key": text})["id"])
        self.texts.append(text)

    def _join_and_leave(self):
        self._request("POST", "/memberships", {"add": [{"user": "cem", "filter": TOPIC}]})
        self._request("POST", "/memberships", {"remove": [{"user": "cem", "filter": TOPIC}]})

    def _history(self, node):
        """The ids after the first message."""
        ids, after = [], self.ids[0]
        while after:
            page = api(node, "GET", f"/messages/{QUOTED}?limit=1000&after={after}")
            check(not page["gap"], f"{node.name} reports a gap after {after}")
            ids += [message["id"] for message in page["messages"]]
            after = page["next"]
        return ids

    @staticmethod
    def _check_arrival(name, received, expected):
        """Redeliveries are allowed; the first arrivals are in order."""
        wait_until(f"{name} has the last message", WITHIN_S, lambda: expected[-1] in received())
        first = list(dict.fromkeys(received()))
        check(first == expected, f"{name} lacks {set(expected) - set(first)}, has {set(first) - set(expected)} too many, or is out of order")
