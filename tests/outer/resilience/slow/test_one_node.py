"""One node is impaired, and the clients of the others must not notice."""

import asyncio
import re
import time

import pytest

import packets
from kit.cluster import Node
from resilience.slow.cluster import BalancedCluster, api, groups, health, terms
from resilience.slow.impairments import Fault, hung_disk, intermittent, killed, link, stopped
from resilience.slow.load import CHATS, Device, error_of
from resilience.slow.trial import Trial, case, slowest_ms

pytestmark = pytest.mark.release

# The promise holds from this time after the onset.
GRACE_S = 15
MEASURE_S = 12
ELECTION_S = 3
# A node without a new lease stops serving after 5 s.
LEASE_OVER_S = 7

SLOW_DISK = intermittent(hung_disk, on_s=0.3, off_s=0.005)
NARROW_LINK = link(bits_per_s=1e6)
FLAPPING_LINK = intermittent(link(loss=1), on_s=4, off_s=4)
STARVED_CPU = intermittent(stopped, on_s=0.3, off_s=0.02)


def one_of(count: int, name: str, fault: Fault, cause: str | None, leads_control: bool = False):
    name = f"1 of {count}: {name}{', control leader' if leads_control else ''}"
    return pytest.param(name, count, cause == "disk", fault, cause, leads_control, id=re.sub(r"\W+", "_", name))


@pytest.mark.parametrize(("name", "count", "has_disks", "fault", "cause", "leads_control"), [
    one_of(3, "slow disk", SLOW_DISK, "disk"),
    one_of(3, "hung disk", hung_disk, "disk", leads_control=True),
    one_of(3, "disk hangs for 3 s in 5", intermittent(hung_disk, on_s=3, off_s=2), "disk"),
    one_of(3, "100 ms link", link(100), "network"),
    one_of(3, "300 ms link", link(300), "network", leads_control=True),
    one_of(3, "saturated 1 Mbit/s link", NARROW_LINK, "network"),
    one_of(3, "flapping link", FLAPPING_LINK, "network"),
    one_of(3, "20% packet loss", link(loss=0.2), "network"),
    one_of(3, "starved CPU", STARVED_CPU, "cpu", leads_control=True),
    one_of(3, "process stalls for 3 s in 5", intermittent(stopped, on_s=3, off_s=2), "cpu"),
    one_of(3, "frozen", stopped, None, leads_control=True),
    one_of(3, "killed", killed, None, leads_control=True),
    one_of(5, "slow disk", SLOW_DISK, "disk", leads_control=True),
    one_of(5, "hung disk", hung_disk, "disk"),
    one_of(5, "100 ms link", link(100), "network", leads_control=True),
    one_of(5, "300 ms link", link(300), "network"),
    one_of(5, "saturated 1 Mbit/s link", NARROW_LINK, "network", leads_control=True),
    one_of(5, "flapping link", FLAPPING_LINK, "network", leads_control=True),
    one_of(5, "starved CPU", STARVED_CPU, "cpu"),
])
@case
async def test_an_impaired_node_does_not_harm_the_clients_of_the_others(cluster, result, name, fault, cause, leads_control):
    """Without a cause, the node is dead rather than slow."""
    result.row["Fault"] = name
    victim = cluster.victim(leads_control)
    trial = Trial(cluster, result, victim)
    async with trial.running(has_bulk=fault is NARROW_LINK):
        standing = await alarms_about(victim, trial.healthy[0])
        first_terms = await terms(trial.healthy)
        with fault(cluster, [victim]):
            await asyncio.sleep(GRACE_S + MEASURE_S)
            print(f"{await terms(trial.healthy) - first_terms} new terms")
            await check_excluded(trial, victim)
            await check_alarm(trial, victim, cause, standing)
        healed = time.monotonic()
        if victim in trial.out_since:
            result.row["Returns"] = f"{await trial.all_serving():.0f} s"
        await asyncio.sleep(3)
        await check_serves(trial, victim)
    start = trial.onset + GRACE_S
    trial.expect_no_failure(start)
    trial.tabulate(start, healed)
    early = trial.load.between(trial.onset, start)
    print(f"in the first {GRACE_S} s, {sum(it.error is not None for it in early)} failed and the slowest took {slowest_ms(early):,.0f} ms")
    served = [it for it in early if it.operation not in ("Join", "Leave")]
    print(f"the slowest over MQTT took {slowest_ms(served):,.0f} ms")


async def check_excluded(trial: Trial, victim: Node) -> None:
    result = trial.result
    result.expect(set(trial.out_since) == {victim}, f"the load balancer excludes {[it.name for it in trial.out_since]}, not just {victim.name}")
    if left := trial.out_since.get(victim):
        result.row["Leaves"] = f"{left - trial.onset:.0f} s"
    unled = [group["group"] for group in await groups(trial.healthy) if not group["leading"]]
    result.expect(not unled, f"no healthy node leads the groups {unled}")


async def check_alarm(trial: Trial, victim: Node, cause: str | None, standing: list[str]) -> None:
    """The `standing` alarms preceded the fault, like the one about a small disk."""
    result = trial.result
    alarms = [it for it in await alarms_about(victim, trial.healthy[0]) if it not in standing]
    if cause is None:
        result.expect(alarms, f"no alarm names {victim.name}")
        result.row["Alarm"] = "down" if alarms else "none"
        return
    is_named = len(alarms) == 1 and all(words in alarms[0].lower() for words in (cause, "set aside"))
    result.expect(is_named, f"expected one alarm, that {victim.name} is set aside for its {cause}: {alarms}")
    slow, is_set_aside = await verdict(victim, trial.healthy[0])
    result.expect(slow == cause and is_set_aside, f"{victim.name} has slow = {slow} and set_aside = {is_set_aside}")
    if suspected := trial.suspected_at.get(victim.name):
        result.row["Alarm"] = f"{slow}, {suspected - trial.onset:.0f} s"


async def check_serves(trial: Trial, victim: Node) -> None:
    trial.result.expect(not any(await verdict(victim, trial.healthy[0])), f"{victim.name} still counts as slow after its return")
    error = await error_of(publish_on(trial.cluster, victim, "user0", b"returned"))
    trial.result.expect(error is None, f"{victim.name} does not serve after its return: {error}")
    if error is None:
        trial.load.acknowledged.add(b"returned")


async def alarms_about(node: Node, asked: Node) -> list[str]:
    alarms = (await api(asked, "GET", "/alarms"))["alarms"]
    return [alarm["text"] for alarm in alarms if alarm["node"] == node.name or node.name in alarm["text"]]


async def verdict(node: Node, asked: Node) -> tuple[str | None, bool | None]:
    [member] = (it for it in (await api(asked, "GET", "/status"))["members"] if it["name"] == node.name)
    return member.get("slow"), member.get("set_aside")


async def publish_on(cluster: BalancedCluster, node: Node, user: str, payload: bytes) -> Device:
    device = await Device(f"{user}-{payload.decode()}").dial(cluster, node)
    await device.log_in(user)
    await device.publish(CHATS[0], payload)
    return device


@pytest.mark.parametrize(("has_disks", "has_election"), [(True, False), (True, True)], ids=["no_election", "election"])
@case
async def test_a_ban_holds_on_a_node_with_a_hung_disk(cluster, result, has_election):
    """The node cannot store the ban. Meanwhile, the other nodes report that they must not be stopped."""
    victim = cluster.victim(leads_control=True)
    trial = Trial(cluster, result, victim)

    async def log_in_again() -> None:
        device = await Device("returning").dial(cluster, victim)
        await device.log_in("banned")

    async def expect_stoppable(expected: int) -> None:
        for node in trial.healthy:
            response = await health(node, "/stoppablez")
            result.expect(response.status == expected, f"/stoppablez of {node.name} answers {response.status}, not {expected}: {response.text.strip()}")

    async with trial.running():
        await api(victim, "POST", "/memberships", {"add": [{"user": "banned", "filter": CHATS[0], "publish": True}]})
        established = await publish_on(cluster, victim, "banned", b"allowed")
        trial.load.acknowledged.add(b"allowed")
        await expect_stoppable(200)
        with hung_disk(cluster, [victim]):
            if has_election:
                # The node cannot store the new term, so it applies no further entry.
                with stopped(cluster, [victim]):
                    await asyncio.sleep(ELECTION_S)
            await api(trial.healthy[0], "PUT", "/bans/user:banned", {})
            await asyncio.sleep(LEASE_OVER_S)
            established.send(packets.publish(CHATS[0], b"forbidden"))
            result.expect(await error_of(established.publish(CHATS[0], b"forbidden")), "the banned user published")
            result.expect(await error_of(log_in_again()), "the banned user connected")
            await asyncio.sleep(GRACE_S - LEASE_OVER_S)
            await expect_stoppable(503)
            result.expect((await health(victim, "/readyz")).status == 503, f"{victim.name} does not fail its readiness check")
            await check_operator(victim, trial)
        await asyncio.sleep(3)
    result.expect(all(b"forbidden" not in it.payloads for it in trial.load.listeners.values()), "a message of the banned user was delivered")


async def check_operator(victim: Node, trial: Trial) -> None:
    """No command hangs on a node with a hung disk, or keeps the others from a backup."""
    for node, command, expected, words in (
        (victim, "backup -", 1, "take the backup at another node"),
        (trial.healthy[0], "backup -", 0, ""),
        (victim, "drain --yes", 0, "set aside"),
        (victim, "undrain", 1, "has ended"),
    ):
        # A backup is not text.
        done = await asyncio.to_thread(node.ctl, *command.split(), seconds=90, code=None, errors="replace")
        trial.result.expect(done.returncode == expected and words in done.stderr, f"ctl {command} at {node.name} exits with {done.returncode}: {done.stderr}")


@case
async def test_no_operation_waits_for_a_distant_node_that_is_drained(cluster, result):
    result.row["Fault"] = "1 of 3: drained, 300 ms link"
    victim = cluster.victim(leads_control=False)
    trial = Trial(cluster, result, victim)
    async with trial.running():
        await api(victim, "POST", "/drain", status=202)
        with link(300)(cluster, [victim]):
            await asyncio.sleep(GRACE_S + MEASURE_S)
            await check_excluded(trial, victim)
        healed = time.monotonic()
        await api(victim, "DELETE", "/drain", status=202)
        result.row["Returns"] = f"{await trial.all_serving():.0f} s"
        await publish_on(cluster, victim, "user0", b"returned")
    trial.expect_no_failure(trial.onset + GRACE_S)
    trial.tabulate(trial.onset + GRACE_S, healed)
