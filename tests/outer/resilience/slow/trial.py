"""The load, observations and checks that all cases share."""

import asyncio
import contextlib
import functools
import statistics
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from kit.cluster import Node
from report import check
from resilience.slow.cluster import BalancedCluster, api, health
from resilience.slow.load import OPERATIONS, Sample, Traffic

CASE_LIMIT_S = 300
BASELINE_S = 8
# This allows for a back-off that has doubled twice.
RETURN_WITHIN_S = 150


@dataclass
class Result:
    """A case continues after a failed check, so that one run shows all problems and figures."""

    problems: list[str] = field(default_factory=list)
    row: dict[str, str] = field(default_factory=dict)

    def expect(self, holds: object, problem: str) -> None:
        if not holds:
            print(f"problem: {problem}")
            self.problems.append(problem)


def case(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Runs an asynchronous test, and fails it at the end if its fixture `result` has problems."""

    async def limited(**fixtures: object) -> None:
        # HTTP requests that hang must not delay the next ones.
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(256))
        async with asyncio.timeout(CASE_LIMIT_S):
            await test(**fixtures)

    @functools.wraps(test)
    def run(result: Result, **fixtures: object) -> None:
        asyncio.run(limited(result=result, **fixtures))
        check(not result.problems, "\n".join(result.problems))

    return run


class Trial:
    def __init__(self, cluster: BalancedCluster, result: Result, victim: Node | None = None) -> None:
        self.cluster = cluster
        self.result = result
        self.healthy = cluster.others(victim)
        self.load = Traffic(cluster, self.healthy)
        self.onset = 0.0
        # The nodes that are out of the load balancer, and since when.
        self.out_since: dict[Node, float] = {}
        # When each node, by name, was first reported as slow or set aside.
        self.suspected_at: dict[str, float] = {}
        self.unready: Counter[str] = Counter()
        self.alarm_kinds: set[str] = set()

    @contextlib.asynccontextmanager
    async def running(self, has_bulk: bool = False) -> AsyncIterator[None]:
        """Measures the usual latency, runs the body under load, and checks what always holds."""
        async with asyncio.TaskGroup() as tasks:
            endless = [tasks.create_task(it()) for it in (self.load.ping, self._watch_balancer, self._watch_nodes)]
            await self.load.populate()
            senders = [tasks.create_task(self.load.send_visitors())]
            if has_bulk:
                senders.append(tasks.create_task(self.load.send_bulk()))
            await asyncio.sleep(BASELINE_S)
            check(not self.suspected_at, f"{list(self.suspected_at)} counted as slow before the fault")
            self.onset = time.monotonic()
            yield
            self.load.is_ending = True
            await asyncio.gather(*senders)
            await self._check_healthy_nodes()
            for task in endless:
                task.cancel()

    async def _watch_balancer(self) -> None:
        while True:
            out = set(self.cluster.nodes) - await self.cluster.balancer.serving()
            self.out_since = {node: self.out_since.get(node, time.monotonic()) for node in out}
            await asyncio.sleep(0.25)

    async def _watch_nodes(self) -> None:
        while True:
            for asked in self.healthy:
                for member in (await api(asked, "GET", "/status"))["members"]:
                    if member.get("slow") or member.get("set_aside"):
                        self.suspected_at.setdefault(member["name"], time.monotonic())
                self.alarm_kinds.update(it["kind"] for it in (await api(asked, "GET", "/alarms"))["alarms"])
                for node in self.healthy:
                    response = await health(node, "/readyz")
                    if response.status != 200:
                        self.unready[f"{node.name}: {response.text.strip()}"] += 1
                await asyncio.sleep(1)

    async def _check_healthy_nodes(self) -> None:
        expect = self.result.expect
        members = (await api(self.healthy[0], "GET", "/status"))["members"]
        expect(all({"slow", "set_aside"} <= member.keys() for member in members), "the status does not report slow nodes")
        suspected = {node.name: round(at - self.onset) for node in self.healthy if (at := self.suspected_at.get(node.name))}
        expect(not suspected, f"false alarms, in seconds after the onset: {suspected}")
        expect(not self.alarm_kinds & {"wrong_clock", "clock_hold"}, f"a right clock raised an alarm: {self.alarm_kinds}")
        residents = [device for device in self.load.residents if device.node in self.healthy]
        closed = Counter(device.close_reason for device in residents if device.closed.done())
        expect(not closed, f"{closed.total()} of {len(residents)} idle clients were closed: {dict(closed)}")
        wills = await self.load.wills() & {device.name for device in residents}
        expect(not wills, f"{len(wills)} wills were published")
        losses = await self.load.losses()
        expect(not losses, f"{losses} deliveries of acknowledged messages are missing")

    async def all_serving(self) -> float:
        """Waits until the load balancer uses every node, and returns how long that took."""
        return await eventually("all nodes are in the load balancer", RETURN_WITHIN_S, lambda: not self.out_since)

    def expect_no_blame(self) -> None:
        blame = self.alarm_kinds & {"link_broken", "link_relayed", "crash_loop"}
        self.result.expect(not blame, f"false alarms: {blame}")
        self.result.expect(not self.unready, f"readiness checks failed: {dict(self.unready)}")

    def expect_no_failure(self, since: float) -> None:
        samples = self.load.between(since)
        failed = [sample for sample in samples if sample.error is not None]
        first = {it.operation: f"at {it.began - self.onset:.0f} s, {it.error[:200]}" for it in reversed(failed)}
        self.result.expect(not failed, f"{len(failed)} of {len(samples)} operations failed, first {first}")
        self.result.expect({it.operation for it in samples} >= set(OPERATIONS), "some operations were never reached")

    def tabulate(self, start: float, end: float) -> None:
        """Compares the medians of a period with the goal. Missing it does not fail the case."""
        row = self.result.row
        usual = medians_ms(self.load.between(0, self.onset))
        impaired = medians_ms(self.load.between(start, end))
        for operation in OPERATIONS:
            cell = f"{usual[operation]:,.0f} → {impaired[operation]:,.0f}"
            row[operation] = cell if impaired[operation] <= 2 * usual[operation] + 50 else f"**{cell}**"
        row["Slowest"] = f"{slowest_ms(self.load.between(start, end)):,.0f}"
        samples = self.load.between(start)
        row["Failed"] = f"{sum(it.error is not None for it in samples)} of {len(samples)}"


def medians_ms(samples: list[Sample]) -> dict[str, float]:
    """An operation that never succeeded has an infinite median."""
    succeeded = [sample for sample in samples if sample.error is None]
    return {name: statistics.median([1000 * it.seconds for it in succeeded if it.operation == name] or [float("inf")]) for name in OPERATIONS}


def slowest_ms(samples: list[Sample]) -> float:
    return 1000 * max(sample.seconds for sample in samples)


async def eventually(what: str, seconds: float, condition: Callable[[], bool]) -> float:
    began = time.monotonic()
    while not condition():
        check(time.monotonic() < began + seconds, f"{what}: not within {seconds} s")
        await asyncio.sleep(0.1)
    return time.monotonic() - began
