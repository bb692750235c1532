"""A client that must be served whatever other clients do. It publishes to itself, and measures how long each message takes to return.

It has its own process, so that a busy test does not delay it. For each line on its input, it prints its figures as JSON, and it ends with its input.
"""

import contextlib
import itertools
import json
import select
import subprocess
import sys
import time
from collections import Counter
from typing import Any

import packets
from kit import OUTER
from kit.mqtt.blocking import Client
from report import check

EVERY_S = 0.02
LOST_AFTER_S = 20
# Every second message has QoS 1, so this stays below the broker's Receive Maximum.
UNANSWERED_MAX = 400


class Canary:
    def __init__(self, port: int) -> None:
        command = [sys.executable, "-B", "-m", "kit.canary", str(port)]
        self.process: Any = subprocess.Popen(command, cwd=OUTER, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.figures()

    def figures(self) -> dict[str, Any]:
        """Returns the number and the latencies of the messages since the last call, the lost ones, and the connections that have ended."""
        check(self.process.poll() is None, "the canary has ended")
        print(file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        check(line, "the canary has ended")
        return json.loads(line)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


def summarize(times: list[float], sent: dict[int, float]) -> dict[str, Any]:
    """A message that is already later than all others counts with its time so far."""
    slowest = max(times, default=0)
    times = sorted(times + [waited for at in sent.values() if (waited := time.monotonic() - at) > slowest])
    if not times:
        return {"count": 0, "p99_ms": None, "max_ms": None}
    return {"count": len(times), "p99_ms": round(1000 * times[len(times) * 99 // 100], 1), "max_ms": round(1000 * times[-1], 1)}


def sing(port: int) -> None:
    client = None
    times = list[float]()
    sent = dict[int, float]()
    errors = Counter(lost=0, ends=0)
    for number in itertools.count():
        due = time.monotonic() + EVERY_S
        try:
            if not client:
                client = Client(port, "canary")
                client.subscribe("canary/song", qos=1)
            if len(sent) < UNANSWERED_MAX:
                sent[number] = time.monotonic()
                client.send(packets.publish("canary/song", str(number).encode(), number % 2, number % 30_000 + 1))
            with contextlib.suppress(TimeoutError):
                while True:
                    message = client.receive(packets.PUBLISH, due - time.monotonic())
                    if at := sent.pop(int(message.payload), None):
                        times.append(time.monotonic() - at)
                    if message.qos:
                        client.answer(message)
        except (packets.Closed, TimeoutError):
            client = None
            errors.update(lost=len(sent), ends=1)
            sent.clear()
            time.sleep(0.1)
        for late in [it for it, at in sent.items() if time.monotonic() - at > LOST_AFTER_S]:
            del sent[late]
            errors["lost"] += 1
        if select.select([sys.stdin], [], [], 0)[0]:
            if not sys.stdin.readline():
                return
            print(json.dumps({**summarize(times, sent), **errors}), flush=True)
            times.clear()
            errors = Counter(lost=0, ends=0)


if __name__ == "__main__":
    sing(int(sys.argv[1]))
