"""Measures deletes, expiry and scheduled messages on three nodes. Not part of any run: it needs a release build, and a machine that is not busy.

    python tests/outer/chats/churn.py --magpie target/release/magpie [--only writes|schedule] [--minutes 20] [--within 2m]
"""

import argparse
import contextlib
import heapq
import random
import struct
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

from rig import call, device, started, take

import packets
from nodes import Node
from report import Suite, check, say

RATE = 1000
BURST = 20
TOPICS = 1000
SCHEDULED = 100_000
MIB = 1 << 20


def usage(node: Node) -> tuple[int, int, int]:
    """The bytes that the node has written, those of its data directory without history, and its resident memory."""
    process = Path(f"/proc/{node.process.pid}")
    fields = dict(line.split(":") for name in ("io", "status") for line in (process / name).read_text().splitlines() if line.count(":") == 1)
    disk = subprocess.run(["du", "-sB1", "--exclude=history", node.directory], capture_output=True, text=True, check=False).stdout
    return int(fields["write_bytes"]), int(disk.split()[0]), int(fields["VmRSS"].split()[0]) * 1024


def chat(magpie: Path, minutes: int, within: str, has_churn: bool) -> int:
    """Messages of 200 bytes, with ten offline sessions that queue a tenth of them. Returns the bytes that a node wrote in the second half."""
    with started(magpie, 3, HISTORY__EXPIRE_WITHIN=within, CLUSTER__MESSAGE_HOLD_AGE="5m") as cluster:
        node, rng = cluster.nodes[0], random.Random(1)
        call(node, "PUT", "/history-rules/chat%2F%23", {"for_s": 90 * 86_400, "edit_within_s": 48 * 3600})
        for number in range(10):
            absent = device(node, f"absent{number}", clean=False)
            absent.send(packets.subscribe([f"chat/{number * 10 + it}" for it in range(10)], qos=1, version=4))
            absent.expect(packets.SUBACK)
            absent.close(in_order=True)
        phone = device(node, "ann", version=5, properties=packets.user_property("magpie-want", "id"))
        deletes: list[tuple[float, str, str, bytes]] = []
        gone: list[bytes] = []
        began, written = time.monotonic(), []
        for burst in range(minutes * 60 * RATE // BURST):
            time.sleep(max(0, began + burst * BURST / RATE - time.monotonic()))
            sent = [(f"chat/{rng.randrange(TOPICS)}", rng.randbytes(100).hex().encode(), rng.random() if has_churn else 1) for _ in range(BURST)]
            batch = [(topic, text, b"\x02" + struct.pack("!I", rng.randint(1, 60)) if luck < 0.1 else b"") for topic, text, luck in sent]
            gone += [text for _, text, luck in sent if luck < 0.001]
            while deletes and deletes[0][0] < time.monotonic():
                _, topic, original, text = heapq.heappop(deletes)
                batch.append((topic, b"", packets.user_property("magpie-deletes", original)))
                gone.append(text)
            phone.send(b"".join(packets.publish(topic, text, 1, number, properties=properties) for number, (topic, text, properties) in enumerate(batch, 1)))
            answers = [phone.expect(packets.PUBACK) for _ in batch]
            check(all(len(it) > 20 and it[2] == 0 for it in answers), f"a message was refused: {answers}")
            for (topic, text, luck), answer in zip(sent, answers, strict=False):
                if 0.1 <= luck < 0.11:
                    heapq.heappush(deletes, (time.monotonic() + rng.uniform(0, 300), topic, answer[-20:].decode(), text))
            if (burst + 1) % (60 * RATE // BURST) == 0:
                total, disk, memory = usage(node)
                written.append(total)
                files = len(list(node.directory.glob("history/*/*.run")))
                say(f"churn {has_churn}, minute {len(written)}: {total // MIB} MiB written, {disk // MIB} MiB beside {files} history files, {memory // MIB} MiB of memory")
        if gone:
            time.sleep(60)
            call(node, "POST", "/erasures/flush")
            # A file that vanishes would make grep fail.
            for running in cluster.nodes:
                running.stop()
            found = subprocess.run(["grep", "-rlFf", "-", cluster.home], input=b"\n".join(gone), capture_output=True, check=False)
            check(found.returncode == 1, f"deleted or expired texts are in {found.stdout!r} {found.stderr!r}")
        return written[-1] - [0, *written][minutes // 2]


def writes(magpie: Path, minutes: int, within: str) -> str:
    with ThreadPoolExecutor() as pool:
        plain, churned = pool.map(lambda has_churn: chat(magpie, minutes, within, has_churn), (False, True))
    return f"{churned // MIB} MiB written in place of {plain // MIB}: {churned / plain:.2f} times as much"


def schedule(magpie: Path) -> str:
    """All messages are scheduled before the first is due."""
    with started(magpie, 3, CLUSTER__DELAYED="true") as cluster:
        reader = device(cluster.nodes[1], "reader")
        reader.send(packets.subscribe(["chat/#"], version=4))
        reader.expect(packets.SUBACK)
        late: list[float] = []

        def read() -> None:
            with contextlib.suppress(TimeoutError):
                while len(late) < SCHEDULED:
                    due = float(take(reader, "chat/", 40))
                    late.append(time.time() - due)

        (thread := threading.Thread(target=read)).start()
        phones, first = [device(cluster.nodes[0], f"user{number}") for number in range(100)], time.time() + 20
        for burst in range(SCHEDULED // 100):
            now = time.time()
            delay_s = max(0, round(first + burst * 100 / RATE - now))
            phone = phones[burst % len(phones)]
            phone.send(b"".join(packets.publish(f"$delayed/{delay_s}/chat/{burst % 10}{it}", f"{now + delay_s:<200}".encode(), 1, it + 1, version=4) for it in range(100)))
            for _ in range(100):
                phone.expect(packets.PUBACK)
        thread.join()
    late.sort()
    check(len(late) == SCHEDULED and late[0] >= 0, f"{len(late)} messages, the earliest after {late[0]} s")
    return f"late by {late[0]:.2f} to {late[-1]:.2f} s, median {late[len(late) // 2]:.2f}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--only", choices=["writes", "schedule"])
    parser.add_argument("--minutes", type=int, default=20)
    parser.add_argument("--within", default="10m", help="history.expire_within")
    options = parser.parse_args()
    suite = Suite("deletes, expiry and scheduled messages at scale")
    if options.only != "schedule":
        suite.step("1,000 messages a second, of which 1 % are deleted and 10 % expire", writes, options.magpie, options.minutes, options.within)
    if options.only != "writes":
        suite.step(f"{SCHEDULED:,} scheduled messages", schedule, options.magpie)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
