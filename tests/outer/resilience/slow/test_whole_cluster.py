"""Stalls, latency and load that must close no client, and set no healthy node aside."""

import asyncio
import json
import time
from collections import Counter

from impairments import Fault, link
from load import Device, error_of
from rig import Rig, terms
from trial import Result, Trial

from kit.programs import output
from report import check

CONNECTS = 300
# Twice the period over which a node is rated.
OBSERVE_S = 24
# Longer than `cluster.down_after`, when the wills of a node's clients are published.
AFTERMATH_S = 12


async def hiccup(rig: Rig, result: Result, fault: Fault, seconds: float) -> None:
    trial = Trial(rig, result)
    async with trial.running():
        with fault(rig, rig.nodes):
            await asyncio.sleep(seconds)
        await asyncio.sleep(AFTERMATH_S)
        await trial.all_serving()
        recovered = time.monotonic()
        await asyncio.sleep(2)
    trial.expect_no_failure(recovered)


async def admission(rig: Rig, result: Result, round_trip_ms: int, on_all_links: bool) -> None:
    """The first burst comes before a distant node can be set aside, and the second after."""
    victim = rig.victim(leads_control=False)
    node = rig.cluster.others(victim)[0]

    async def burst(phase: str) -> None:
        devices = [await Device(f"{phase} {number}").dial(rig, node) for number in range(CONNECTS)]
        began = time.monotonic()
        errors = Counter(filter(None, await asyncio.gather(*(error_of(it.log_in(f"user{at}")) for at, it in enumerate(devices)))))
        result.remarks.append(f"{phase}: {time.monotonic() - began:.1f} s")
        result.expect(not errors, f"{phase}: {errors.total()} of {CONNECTS} CONNECTs failed: {dict(errors)}")

    await burst("without latency")
    check(not result.problems, "this build or machine is too slow for the burst, even without latency")
    with link(round_trip_ms)(rig, rig.nodes if on_all_links else [victim]):
        await asyncio.sleep(3)
        await burst("early")
        await asyncio.sleep(12)
        await burst("late")


async def elections(rig: Rig, result: Result) -> None:
    # The leaderships of a new cluster are still moving to their preferred nodes.
    before = None
    while before != (before := await terms(rig.nodes)):
        await asyncio.sleep(4)
    with link(300)(rig, rig.nodes):
        await asyncio.sleep(40)
        new = await terms(rig.nodes) - before
    result.expect(new == 0, f"an idle cluster had {new} new terms in 40 s")


async def equally_slow(rig: Rig, result: Result, fault: Fault) -> None:
    trial = Trial(rig, result)
    async with trial.running():
        with fault(rig, rig.nodes):
            await asyncio.sleep(OBSERVE_S)
        # The nodes' ratings do not all recover at the same moment.
        await asyncio.sleep(AFTERMATH_S)
    trial.expect_no_failure(trial.onset)
    result.expect(not trial.unready, f"readiness checks failed: {dict(trial.unready)}")


async def overloaded(rig: Rig, result: Result, benchmark: str, evidence: str, rounds: int = 1) -> None:
    """Visitors may be refused. `evidence` is the field of the benchmark's report that shows work."""
    command = [str(rig.magpie), "bench", *benchmark.split(), "--json", f"--hosts=127.0.0.1:{rig.balancer.port}", f"--duration={OBSERVE_S // rounds}s"]
    trial = Trial(rig, result)
    async with trial.running():
        for _ in range(rounds):
            report = json.loads(await asyncio.to_thread(output, command, 120))
            result.expect(report[evidence], f"the benchmark did no work: {report}")
            result.remarks.append(f"{evidence}: {report[evidence]}")
        await asyncio.sleep(3)
    result.expect(not trial.unready, f"readiness checks failed: {dict(trial.unready)}")
