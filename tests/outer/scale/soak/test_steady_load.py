#!/usr/bin/env python3
"""Three nodes under a steady load take steady disk and memory, and everything that the load wrote goes away after it.

The default run has rounds of a few seconds and a log that is kept as long. It also has a history rule and a sink, if the binary supports them.
`--long` runs for an hour, with rounds of a minute and default limits.
"""

import argparse
import asyncio
import base64
import contextlib
import dataclasses
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import packets
from kit import webhook
from nodes import Cluster, http
from report import Failure, Suite, check, say, wait_until
from soak_load import SUPERUSER, Load, Shape

MIB = 1 << 20
LONG = Shape(round_s=60, rounds=60, clients=3000, messages=60_000, payload_bytes=500, retained=3000, jobs=600)
SHORT = Shape(round_s=4, rounds=30, clients=300, messages=6000, payload_bytes=3000, retained=300, jobs=60)
MEMORY_MAX = 300 * MIB
# The short run writes nine times as many bytes a second, and sees few rewrites of the store. So its limits are higher by this factor.
SHORT_ALLOWANCE = 1.3
PASSWORDS_MEMORY_MAX = 200 * MIB
# History and a sink may add this much.
HISTORY_MEMORY_MAX = 150 * MIB
PARTITIONS = 8
# The retention of history.
HISTORY_ROUNDS = 5
# The sink's receiver fails during one of this many rounds, so that the backlog outlasts the log.
OUTAGE_EVERY_ROUNDS = 7
# These are zero when no session, retained message or queued message is left.
LIVE_GAUGES = ("magpie_sessions", "magpie_messages_kept", "magpie_messages_young", "magpie_retained_messages", "magpie_retained_bytes",
               "magpie_share_open_messages", "magpie_share_pending_messages", "magpie_outbox_bytes", "magpie_subscriptions")

# In bytes: the data directory, the store within it, resident memory, and the history directory with the sink's backlog. Then the number of its files.
Usage = namedtuple("Usage", "disk store memory history files")


class Receiver:
    """Records the numbers of the messages that the sink delivers."""

    def __init__(self):
        self.numbers, self.is_down, self.refusals = set(), False, 0

    def take(self, body):
        if self.is_down:
            self.refusals += 1
            return 503
        self.numbers.update([int.from_bytes(base64.b64decode(event["data_base64"][:12])[:8]) for event in json.loads(body)])
        return 200


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="the binary, a release build")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true")
    parser.add_argument("--rounds", type=int, help="in place of the usual number")
    arguments = parser.parse_args()
    # Nodes do not outlive this process.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    suite = Suite("soak", arguments.seed)
    shape = LONG if arguments.long else SHORT
    shape = dataclasses.replace(shape, rounds=arguments.rounds or shape.rounds)
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as config:
        config.write(f'[cluster]\nevents = true\npush_filters = ["inbox/#"]\nlog_retain = "{shape.round_s}s"\n')
        config.flush()
        receiver = Receiver()
        with webhook.receiving(receiver.take) as url, Cluster(arguments.magpie, flags=("--config", config.name)) as cluster:
            if arguments.long or not has_sinks(arguments.magpie):
                if not arguments.long:
                    suite.skip("history and a sink", "this binary has no sinks")
                receiver = None
            else:
                ctl(arguments.magpie, cluster, "history", "set", "inbox/#", "--for", f"{HISTORY_ROUNDS * shape.round_s}s", "--bytes", "1GiB")
                ctl(arguments.magpie, cluster, "sink", "add", "soak", "--filter", "inbox/#", "--url", url, "--batch", "100")
            soak(suite, cluster, arguments.magpie, shape, 1 if arguments.long else SHORT_ALLOWANCE, receiver)
    suite.step("hashing passwords leaves no memory behind", passwords, arguments.magpie, 1000 if arguments.long else 100)
    return suite.end()


def has_sinks(magpie):
    usage = subprocess.run([magpie, "ctl", "--help"], capture_output=True, text=True, timeout=60, check=True).stdout
    return bool(re.search(r"^ +sink ", usage, re.MULTILINE))


def soak(suite, cluster, magpie, shape, allowance, receiver):
    ctl(magpie, cluster, "user", "add", SUPERUSER["username"], "--superuser", text=SUPERUSER["password"])
    rounds, load = [], Load(cluster.nodes, shape, suite.random)
    if not suite.step("every acknowledged message arrives", lambda: asyncio.run(run(cluster, load, rounds, receiver))):
        return
    suite.step("disk and memory level off", levels_off, rounds, allowance)
    suite.step("the store follows the live data", store_follows, rounds, allowance)
    suite.step("a node's memory stays small", stays_small, rounds, MEMORY_MAX * allowance + (HISTORY_MEMORY_MAX if receiver else 0))
    if receiver:
        suite.step("the sink delivers every acknowledged message", sink_delivers, receiver, load.acknowledged)
        suite.step("history follows its retention, in size and files", history_follows, rounds, shape)
    suite.step("everything goes away after the load", goes_away, cluster, shape)


async def run(cluster, load, rounds, receiver):
    """Appends the peak usage and the store's live bytes of each round to `rounds`."""
    await load.begin()
    began = time.monotonic()
    with sampling(cluster.nodes) as samples:
        for number in range(1, load.shape.rounds + 1):
            if receiver:
                receiver.is_down = number % OUTAGE_EVERY_ROUNDS == 0 and number < load.shape.rounds
            await load.run_round()
            usage, samples[:] = peak(samples), []
            metrics = await asyncio.to_thread(lambda: [gauges(node) for node in cluster.nodes])
            # Releases before 0.3.0 do not report it.
            live = max(one.get("magpie_store_live_bytes", 0) for one in metrics)
            kept = sum(one.get("magpie_messages_kept_bytes", 0) for one in metrics)
            rounds.append((usage, max(live, kept)))
            say(f"       round {number}, {time.monotonic() - began:.0f} s: {in_mib(usage)}, live {live / MIB:.0f}, queued {kept / MIB:.0f} MiB")
    await load.end()
    return f"{len(load.acknowledged)} messages"


def levels_off(rounds, allowance):
    half = len(rounds) // 2
    first, second = (peak([usage for usage, _ in part]) for part in (rounds[:half], rounds[half:]))
    found = f"first half {in_mib(first)}; second half {in_mib(second)} MiB"
    growth = 1.1 * allowance
    check(second.disk <= growth * first.disk and second.memory <= growth * first.memory, found)
    return found


def store_follows(rounds, allowance):
    """The copy of a rewrite and the space that is reserved for the file count, too."""
    store, live = max(usage.store for usage, _ in rounds), max(live for _, live in rounds)
    found = f"{store / MIB:.0f} MiB for {live / MIB:.0f} MiB"
    # The store's size includes the 64 MiB that it reserves against a full disk.
    check(store <= ((256 + 64) * MIB + 4 * live) * allowance, found)
    return found


def stays_small(rounds, memory_max):
    memory = max(usage.memory for usage, _ in rounds)
    check(memory < memory_max, f"{memory / MIB:.0f} MiB")
    return f"{memory / MIB:.0f} MiB"


def sink_delivers(receiver, acknowledged):
    with contextlib.suppress(Failure):
        wait_until("the sink has caught up", 60, lambda: acknowledged <= receiver.numbers, every=0.5)
    check(receiver.numbers == acknowledged, f"{len(acknowledged - receiver.numbers)} are missing, and {len(receiver.numbers - acknowledged)} were not sent")
    return f"{len(acknowledged)} messages, although {receiver.refusals} requests failed"


def history_follows(rounds, shape):
    """A run is written about once a round, and expires whole. The sink's backlog and merges add a few rounds."""
    half = len(rounds) // 2
    first, second = (peak([usage for usage, _ in part]) for part in (rounds[:half], rounds[half:]))
    per_round = (shape.messages + shape.jobs) * shape.payload_bytes
    found = f"first half {first.history / MIB:.0f} MiB in {first.files} files, second half {second.history / MIB:.0f} MiB in {second.files}"
    found += f"; a round has {per_round / MIB:.0f} MiB"
    # A busy machine takes longer for a round, so fewer rounds fit into the retention.
    check(per_round <= second.history <= (HISTORY_ROUNDS + 6) * per_round and second.files <= (HISTORY_ROUNDS + 6) * 2 * PARTITIONS, found)
    return found


def goes_away(cluster, shape):
    def left():
        metrics = [gauges(node) for node in cluster.nodes]
        for name in LIVE_GAUGES:
            check(any(name in one for one in metrics), f"no node reports {name}")
        found = {name: sum(one.get(name, 0) for one in metrics) for name in LIVE_GAUGES}
        # Idempotency keys last for ten minutes or more.
        found["live MiB"] = max(one.get("magpie_store_live_bytes", 0) for one in metrics) // (4 * MIB) * 4
        found["file MiB above 80"] = max(0, max((node.directory / "db" / "db").stat().st_size for node in cluster.nodes) // MIB - 80)
        found["payload files"] = sum(len(list(node.directory.glob("payloads/*"))) for node in cluster.nodes)
        # A file without messages is smaller than a payload. Each series keeps at most two, which record its progress.
        files = [[path.stat().st_size for path in history_files(node)] for node in cluster.nodes]
        found["history files with messages"] = sum(size > shape.payload_bytes for sizes in files for size in sizes)
        found["further history files"] = max(0, max(map(len, files)) - 2 * 2 * PARTITIONS)
        return {name: value for name, value in found.items() if value}

    def is_empty():
        # The file is missing for a moment during a rewrite.
        with contextlib.suppress(FileNotFoundError):
            return not left()

    try:
        return f"after {wait_until('nothing is left', 90 + 3 * shape.round_s, is_empty, every=1):.0f} s"
    except Failure as error:
        raise Failure(f"{error}: {left()}") from None


def passwords(magpie, count):
    with Cluster(magpie, count=1) as cluster:
        node, users = cluster.nodes[0], cluster.home / "users.csv"
        users.write_text("user_id,password\n" + "".join(f"user-{number},password-{number}\n" for number in range(count)))
        ctl(magpie, cluster, "user", "import", str(users))

        def log_in(number):
            packets.connected(node.mqtt, f"client-{number}", username=f"user-{number}", password=f"password-{number}").close()

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(log_in, range(count)))
        memory = resident(node)
    found = f"{memory / MIB:.0f} MiB after an import of {count} and as many logins"
    check(memory < PASSWORDS_MEMORY_MAX, found)
    return found


def ctl(magpie, cluster, *arguments, text=""):
    command = [magpie, "ctl", "--http", f"127.0.0.1:{cluster.nodes[0].http}", "--token-file", str(cluster.home / "token"), *arguments]
    ended = subprocess.run(command, input=text, capture_output=True, text=True, timeout=240, check=False)
    check(ended.returncode == 0, f"ctl {' '.join(arguments)}: {ended.stdout}{ended.stderr}")


@contextlib.contextmanager
def sampling(nodes):
    """A list to which a thread appends the usage of each node, often enough to see the copy of a rewrite."""
    samples, is_over = [], threading.Event()

    def sample():
        while not is_over.wait(0.1):
            # A file that was renamed meanwhile could count twice.
            with contextlib.suppress(FileNotFoundError):
                samples.extend([usage_of(node) for node in nodes])

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        is_over.set()
        thread.join()


def usage_of(node):
    parts = {entry.name: allocated(entry) for entry in list(os.scandir(node.directory))}
    store = sum(size for name, size in parts.items() if name.startswith("db"))
    return Usage(sum(parts.values()), store, resident(node), parts.get("history", 0), len(history_files(node)))


def history_files(node):
    return list(node.directory.glob("history/*/*"))


def allocated(entry):
    return sum(map(allocated, list(os.scandir(entry)))) if entry.is_dir() else entry.stat().st_blocks * 512


def resident(node):
    return int(Path(f"/proc/{node.process.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def gauges(node):
    """The node's metrics, summed over their labels."""
    code, text = http(node.http, "/metrics", seconds=30)
    check(code == 200, f"{node.name}: /metrics answers {code} {text}")
    sums = {}
    for name, value in re.findall(r"^(magpie_\w+)(?:\{.*\})? (\S+)$", text, re.MULTILINE):
        sums[name] = sums.get(name, 0) + float(value)
    return sums


def peak(usages):
    return Usage(*map(max, zip(*usages, strict=True)))


def in_mib(usage):
    return ", ".join(f"{name} {size / MIB:.0f}" for name, size in usage._asdict().items() if name != "files")


if __name__ == "__main__":
    sys.exit(main())
