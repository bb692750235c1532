"""The cases by name. All latencies are round trips."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from impairments import Fault, hung_disk, intermittent, killed, link, stopped
from one_node import ban, drained, impaired
from rig import Rig
from trial import Result
from whole_cluster import admission, elections, equally_slow, hiccup, overloaded


@dataclass
class Case:
    run: Callable[[Rig, Result], Awaitable[None]]
    nodes: int = 3
    has_disks: bool = False
    # Such a case takes all CPU time, so no other runs beside it.
    saturates: bool = False


def one_of(nodes: int, name: str, fault: Fault, cause: str | None, leads_control: bool = False) -> tuple[str, Case]:
    run = partial(impaired, fault=fault, cause=cause, leads_control=leads_control, has_bulk=fault is NARROW_LINK)
    return f"1 of {nodes}: {name}{', control leader' if leads_control else ''}", Case(run, nodes, has_disks=cause == "disk")


SLOW_DISK = intermittent(hung_disk, on_s=0.3, off_s=0.005)
NARROW_LINK = link(bits_per_s=1e6)
FLAPPING_LINK = intermittent(link(loss=1), on_s=4, off_s=4)
STARVED_CPU = intermittent(stopped, on_s=0.3, off_s=0.02)

CASES = dict([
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
    ("1 of 3: drained, 300 ms link", Case(drained)),
    one_of(5, "slow disk", SLOW_DISK, "disk", leads_control=True),
    one_of(5, "hung disk", hung_disk, "disk"),
    one_of(5, "100 ms link", link(100), "network", leads_control=True),
    one_of(5, "300 ms link", link(300), "network"),
    one_of(5, "saturated 1 Mbit/s link", NARROW_LINK, "network", leads_control=True),
    one_of(5, "flapping link", FLAPPING_LINK, "network", leads_control=True),
    one_of(5, "starved CPU", STARVED_CPU, "cpu"),
]) | {
    "ban and /stoppablez: hung disk": Case(partial(ban, has_election=False), has_disks=True),
    "ban and /stoppablez: election on a hung disk": Case(partial(ban, has_election=True), has_disks=True),
    "hiccup: all links stall for 6 s": Case(partial(hiccup, fault=link(stall_s=6), seconds=6)),
    "hiccup: all links drop packets for 6 s": Case(partial(hiccup, fault=link(loss=1), seconds=6)),
    "hiccup: all processes stall for 15 s": Case(partial(hiccup, fault=stopped, seconds=15)),
    "admission: 100 ms to one node": Case(partial(admission, round_trip_ms=100, on_all_links=False), saturates=True),
    "admission: 50 ms on all links": Case(partial(admission, round_trip_ms=50, on_all_links=True), saturates=True),
    "elections: 300 ms on all links": Case(elections),
    "false alarm: all links are slow": Case(partial(equally_slow, fault=link(100))),
    "false alarm: all disks are slow": Case(partial(equally_slow, fault=intermittent(hung_disk, on_s=0.15, off_s=0.005)), has_disks=True),
    "false alarm: all CPUs are starved": Case(partial(equally_slow, fault=intermittent(stopped, on_s=0.15, off_s=0.05))),
    "false alarm: saturation": Case(partial(overloaded, benchmark="pubsub --qos=1 --window=20", evidence="delivered"), saturates=True),
    "false alarm: hot partition": Case(partial(overloaded, benchmark="fanout --qos=1 --publishers=8 --subscribers=3", evidence="delivered"), saturates=True),
    "false alarm: reconnect storm": Case(partial(overloaded, benchmark="storm --clients=2000", evidence="connected", rounds=2), saturates=True),
}
