"""Stalls, latency and load that must close no client, and set no healthy node aside."""

import asyncio
import json
import time
from collections import Counter

import pytest

from kit.programs import output
from resilience.slow.cluster import terms
from resilience.slow.impairments import hung_disk, intermittent, link, stopped
from resilience.slow.load import Device, error_of
from resilience.slow.trial import Trial, case

pytestmark = pytest.mark.release

CONNECTS = 300
# Twice the period over which a node is rated.
OBSERVE_S = 24
# Longer than `cluster.down_after`, when the wills of a node's clients are published.
AFTERMATH_S = 12


@pytest.mark.parametrize(("fault", "seconds"), [
    pytest.param(link(stall_s=6), 6, id="all_links_stall_for_6_s"),
    pytest.param(link(loss=1), 6, id="all_links_drop_packets_for_6_s"),
    pytest.param(stopped, 15, id="all_processes_stall_for_15_s"),
])
@case
async def test_a_hiccup_closes_no_idle_client(cluster, result, fault, seconds):
    trial = Trial(cluster, result)
    async with trial.running():
        with fault(cluster, cluster.nodes):
            await asyncio.sleep(seconds)
        await asyncio.sleep(AFTERMATH_S)
        await trial.all_serving()
        recovered = time.monotonic()
        await asyncio.sleep(2)
    trial.expect_no_failure(recovered)


@pytest.mark.parametrize(("round_trip_ms", "on_all_links"), [(100, False), (50, True)], ids=["100_ms_to_one_node", "50_ms_on_all_links"])
@case
async def test_a_burst_of_connects_is_admitted_under_latency(cluster, result, round_trip_ms, on_all_links):
    """The first burst comes before a distant node can be set aside, and the second after."""
    victim = cluster.victim(leads_control=False)
    node = cluster.others(victim)[0]

    async def burst(phase: str) -> None:
        devices = [await Device(f"{phase} {number}").dial(cluster, node) for number in range(CONNECTS)]
        began = time.monotonic()
        errors = Counter(filter(None, await asyncio.gather(*(error_of(it.log_in(f"user{at}")) for at, it in enumerate(devices)))))
        print(f"{phase}: {time.monotonic() - began:.1f} s")
        result.expect(not errors, f"{phase}: {errors.total()} of {CONNECTS} CONNECTs failed: {dict(errors)}")

    await burst("without latency")
    assert not result.problems, "this build or machine is too slow for the burst, even without latency"
    with link(round_trip_ms)(cluster, cluster.nodes if on_all_links else [victim]):
        await asyncio.sleep(3)
        await burst("early")
        await asyncio.sleep(12)
        await burst("late")


@case
async def test_300_ms_on_all_links_cause_no_election(cluster, result):
    # The leaderships of a new cluster are still moving to their preferred nodes.
    before = None
    while before != (before := await terms(cluster.nodes)):
        await asyncio.sleep(4)
    with link(300)(cluster, cluster.nodes):
        await asyncio.sleep(40)
        new = await terms(cluster.nodes) - before
    result.expect(new == 0, f"an idle cluster had {new} new terms in 40 s")


@pytest.mark.parametrize(("fault", "has_disks"), [
    pytest.param(link(100), False, id="links"),
    pytest.param(intermittent(hung_disk, on_s=0.15, off_s=0.005), True, id="disks"),
    pytest.param(intermittent(stopped, on_s=0.15, off_s=0.05), False, id="cpus"),
])
@case
async def test_equally_slow_nodes_raise_no_alarm(cluster, result, fault):
    trial = Trial(cluster, result)
    async with trial.running():
        with fault(cluster, cluster.nodes):
            await asyncio.sleep(OBSERVE_S)
        # The nodes' ratings do not all recover at the same moment.
        await asyncio.sleep(AFTERMATH_S)
    trial.expect_no_failure(trial.onset)
    trial.expect_no_blame()


@pytest.mark.parametrize(("benchmark", "evidence", "rounds"), [
    pytest.param("pubsub --qos=1 --window=20", "delivered", 1, id="saturation"),
    pytest.param("fanout --qos=1 --publishers=8 --subscribers=3", "delivered", 1, id="hot_partition"),
    pytest.param("storm --clients=2000", "connected", 2, id="reconnect_storm"),
])
@case
async def test_an_overload_raises_no_alarm(cluster, result, benchmark, evidence, rounds):
    """Visitors may be refused. `evidence` is the field of the benchmark's report that shows work."""
    command = [cluster.magpie, "bench", *benchmark.split(), "--json", f"--hosts=127.0.0.1:{cluster.balancer.port}", f"--duration={OBSERVE_S // rounds}s"]
    trial = Trial(cluster, result)
    async with trial.running():
        for _ in range(rounds):
            report = json.loads(await asyncio.to_thread(output, command, 120))
            result.expect(report[evidence], f"the benchmark did no work: {report}")
            print(f"{evidence}: {report[evidence]}")
        await asyncio.sleep(3)
    trial.expect_no_blame()
