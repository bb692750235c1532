"""The load runs once, and the tests examine what was measured meanwhile."""

import asyncio
import base64
import contextlib
import dataclasses
import json
import time

import pytest

from kit import webhook
from kit.cluster import Cluster
from report import Failure, wait_until
from scale.soak.load import SUPERUSER, Rounds, Shape
from scale.soak.usage import MIB, gauges, history_files, in_mib, peak, sampling

pytestmark = [pytest.mark.release, pytest.mark.timeout(8100)]

LONG = Shape(round_s=60, rounds=60, clients=3000, messages=60_000, payload_bytes=500, retained=3000, jobs=600)
SHORT = Shape(round_s=4, rounds=30, clients=300, messages=6000, payload_bytes=3000, retained=300, jobs=60)
MEMORY_MAX = 300 * MIB
# The short run writes nine times as many bytes a second, and sees few rewrites of the store. So its limits are higher by this factor.
SHORT_ALLOWANCE = 1.3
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


@pytest.fixture(scope="module")
def shape(long, parameter):
    shape = LONG if long else SHORT
    return dataclasses.replace(shape, rounds=parameter("rounds", shape.rounds))


@pytest.fixture(scope="module")
def allowance(long):
    return 1 if long else SHORT_ALLOWANCE


@pytest.fixture(scope="module")
def receiver():
    return Receiver()


@pytest.fixture(scope="module")
def cluster(magpie, long, shape, receiver):
    settings = {"cluster.events": True, "cluster.push_filters": "inbox/#", "cluster.log_retain": f"{shape.round_s}s"}
    with webhook.receiving(receiver.take) as url, Cluster(magpie, settings=settings) as cluster:
        first = cluster.nodes[0]
        if not long:
            first.ctl("history", "set", "inbox/#", "--for", f"{HISTORY_ROUNDS * shape.round_s}s", "--bytes", "1GiB")
            first.ctl("sink", "add", "soak", "--filter", "inbox/#", "--url", url, "--batch", "100")
        first.ctl("user", "add", SUPERUSER["username"], "--superuser", stdin=SUPERUSER["password"])
        yield cluster


@pytest.fixture(scope="module")
def load(cluster, shape, random):
    return Rounds(cluster.nodes, shape, random)


@pytest.fixture(scope="module")
def rounds(cluster, load, receiver):
    """Runs the load, and returns the peak usage and the store's live bytes of each round."""
    return asyncio.run(run(cluster, load, receiver))


async def run(cluster, load, receiver):
    rounds = []
    await load.begin()
    began = time.monotonic()
    with sampling(cluster.nodes) as samples:
        for number in range(1, load.shape.rounds + 1):
            receiver.is_down = number % OUTAGE_EVERY_ROUNDS == 0 and number < load.shape.rounds
            await load.run_round()
            usage, samples[:] = peak(samples), []
            metrics = await asyncio.to_thread(lambda: [gauges(node) for node in cluster.nodes])
            live = max(one["magpie_store_live_bytes"] for one in metrics)
            kept = sum(one["magpie_messages_kept_bytes"] for one in metrics)
            rounds.append((usage, max(live, kept)))
            print(f"round {number}, {time.monotonic() - began:.0f} s: {in_mib(usage)}, live {live / MIB:.0f}, queued {kept / MIB:.0f} MiB")
    await load.end()
    return rounds


def test_every_acknowledged_message_arrives(rounds, load, shape):
    """The load also checks this at each visit of an inbox."""
    assert len(load.acknowledged) == shape.rounds * (shape.messages + shape.jobs)
    assert not [inbox.name for inbox in load.inboxes if inbox.open]


def test_disk_and_memory_level_off(rounds, allowance):
    half = len(rounds) // 2
    first, second = (peak([usage for usage, _ in part]) for part in (rounds[:half], rounds[half:]))
    print(f"first half {in_mib(first)}; second half {in_mib(second)} MiB")
    growth = 1.1 * allowance
    assert second.disk <= growth * first.disk and second.memory <= growth * first.memory


def test_the_store_follows_the_live_data(rounds, allowance):
    """The copy of a rewrite and the space that is reserved for the file count, too."""
    store, live = max(usage.store for usage, _ in rounds), max(live for _, live in rounds)
    print(f"{store / MIB:.0f} MiB for {live / MIB:.0f} MiB")
    # The store's size includes the 64 MiB that it reserves against a full disk.
    assert store <= ((256 + 64) * MIB + 4 * live) * allowance


def test_the_memory_of_a_node_stays_small(rounds, allowance, long):
    memory = max(usage.memory for usage, _ in rounds)
    print(f"{memory / MIB:.0f} MiB")
    assert memory < MEMORY_MAX * allowance + (0 if long else HISTORY_MEMORY_MAX)


@pytest.mark.short
def test_the_sink_delivers_every_acknowledged_message(rounds, load, receiver):
    acknowledged = load.acknowledged
    with contextlib.suppress(Failure):
        wait_until("the sink has caught up", 60, lambda: acknowledged <= receiver.numbers, every=0.5)
    assert receiver.numbers == acknowledged, f"{len(acknowledged - receiver.numbers)} are missing, and {len(receiver.numbers - acknowledged)} were not sent"
    print(f"{len(acknowledged)} messages, although {receiver.refusals} requests failed")


@pytest.mark.short
def test_history_follows_its_retention_in_size_and_files(rounds, shape):
    """A run is written about once a round, and expires whole. The sink's backlog and merges add a few rounds."""
    half = len(rounds) // 2
    first, second = (peak([usage for usage, _ in part]) for part in (rounds[:half], rounds[half:]))
    per_round = (shape.messages + shape.jobs) * shape.payload_bytes
    print(f"first half {first.history / MIB:.0f} MiB in {first.files} files, second half {second.history / MIB:.0f} MiB in {second.files}")
    print(f"a round has {per_round / MIB:.0f} MiB")
    # A busy machine takes longer for a round, so fewer rounds fit into the retention.
    assert per_round <= second.history <= (HISTORY_ROUNDS + 6) * per_round and second.files <= (HISTORY_ROUNDS + 6) * 2 * PARTITIONS


def test_everything_goes_away_after_the_load(rounds, cluster, shape):
    def left():
        metrics = [gauges(node) for node in cluster.nodes]
        for name in LIVE_GAUGES:
            assert any(name in one for one in metrics), f"no node reports {name}"
        found = {name: sum(one[name] for one in metrics) for name in LIVE_GAUGES}
        # Idempotency keys last for ten minutes or more.
        found["live MiB"] = max(one["magpie_store_live_bytes"] for one in metrics) // (4 * MIB) * 4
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
        print(f"after {wait_until('nothing is left', 90 + 3 * shape.round_s, is_empty, every=1):.0f} s")
    except Failure as error:
        raise Failure(f"{error}: {left()}") from None
