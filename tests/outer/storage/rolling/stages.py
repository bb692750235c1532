"""The stages of an upgrade. Each is a fault for the durability suite's `trial`, and returns its figures."""

import json
import re
import time
from pathlib import Path
from random import Random

from durable_faults import hold, kill, kill_one
from durable_rig import Rig
from kit.cluster import Cluster
from report import check, wait_until
from storage.inspection import newest_format
from storage.rolling import released
from storage.rolling.backlog import Backlog
from storage.rolling.features import Chat
from storage.rolling.memberships import Memberships

# The exit code of a node that finds data of a newer format.
NEWER_DATA = 72
# A leader logs this when it has returned a partition to its preferred node.
TRANSFERRED = re.compile(r"leadership transfer to the preferred node.*partition=(\w+) to=(\w+) outcome=Ok")


class Version:
    """A binary, with the data formats that it plays."""

    def __init__(self, name, magpie, formats_ahead=0):
        self.name, self.magpie = name, magpie
        self.environment = {"FORMATS_AHEAD": str(formats_ahead)}

    def __str__(self):
        return self.name

    def start_on(self, node):
        node.run_by(self.magpie, self.environment)
        node.start()


def exchange(cluster, nodes, version):
    """Restarts these nodes with this version, one after the other, after a drain as in the manual."""
    for node in nodes:
        # A drain is refused until the node knows that the others are ready.
        wait_until(f"{node.name} is drained", 60, lambda node=node: node.ctl("drain", "--yes", code=None).returncode == 0, every=0.5)
        node.stop()
        version.start_on(node)
        cluster.wait_ready()


def exchange_alone(cluster, node, version):
    """Restarts one node with a version that the others do not run, and waits until they have transferred a leadership to it."""
    others = cluster.others(node)

    def has_taken_over(logged):
        logs = "".join(other.log.read_bytes()[start:].decode(errors="replace") for other, start in zip(others, logged, strict=True))
        led = {(group["group"], group["leader"]) for group in node.status()["groups"] if group["leading"]}
        return led.intersection(TRANSFERRED.findall(logs))

    def leads_its_share():
        leading = [group["leading"] for group in node.status()["groups"] if group["group"] != "control"]
        return sum(leading) >= len(leading) // len(cluster.nodes)

    # A node that wins its share in elections is transferred nothing, and is restarted again.
    for _ in range(3):
        node.stop()
        logged = [other.log.stat().st_size for other in others]
        version.start_on(node)
        cluster.wait_ready()
        wait_until(f"{node.name}, which alone runs {version}, leads its share of the partitions", 60, leads_its_share, every=0.5)
        # The previous leader logs a transfer when it has heard from the new one, which leads by then.
        for _ in range(20):
            if has_taken_over(logged):
                return
            time.sleep(0.5)
    check(False, f"no leadership was transferred to {node.name}, which alone runs {version}, after three restarts")


class Formats:
    """The data format of the cluster, as operators see and raise it."""

    def __init__(self, cluster, magpie):
        self.cluster, self.magpie = cluster, magpie
        self.newest = newest_format(magpie)

    def written(self):
        """Returns the formats with which the data directories are marked."""
        return {int((node.directory / "FORMAT").read_text()) for node in self.cluster.nodes}

    def has_newer(self):
        return self.newest > max(self.written())

    def upgrade(self, node=None):
        """Returns the result of `magpie ctl upgrade`, or None and its reason."""
        done = (node or self.cluster.nodes[0]).ctl("--json", "upgrade", magpie=self.magpie, code=None)
        return (json.loads(done.stdout), "") if done.returncode == 0 else (None, done.stderr.strip())

    def check_refused(self, why, node=None):
        told, refused = self.upgrade(node)
        check(told is None and why in refused, f"ctl upgrade was not refused for \"{why}\": {told or refused}")

    def raise_to(self, wanted):
        """Retries until the node knows the releases of all others."""
        answers = []
        wait_until("ctl upgrade succeeds", 15, lambda: answers.append(self.upgrade()) or answers[-1][0], every=0.5)
        told = answers[-1][0]
        check(told["format"] == wanted and self.written() == {wanted}, f"format {wanted} is not written everywhere: {told}, {self.written()}")


class Upgrade(Rig):
    """The durability suite's load on a cluster of the last release, with a chat, a backlog and memberships."""

    def __init__(self, cluster: Cluster, magpie: Path, random: Random, seed: int, slowdown: int):
        super().__init__(cluster, None, random, seed)
        for publisher in self.publishers:
            publisher.pause *= slowdown
        self.before = Version(released.NAME, cluster.magpie)
        self.this = Version("this version", magpie)
        self.following = Version("the next version", magpie, formats_ahead=1)
        self.formats = Formats(cluster, magpie)
        self.chat = Chat(cluster, cluster.magpie, slowdown)
        self.backlog = Backlog(cluster)
        self.memberships = Memberships(cluster)
        self.first = random.choice(cluster.nodes)


def measured(rig, since, told):
    """With the longest time that the median publisher waited."""
    return {"gap": rig.longest_gap(since, time.monotonic()), "gap_aim": 1.0, "told": told}


def begin(rig):
    """One node is upgraded, and one is killed while the versions are mixed."""
    exchange_alone(rig.cluster, rig.first, rig.this)
    figures = kill_one(rig)
    return {**figures, "told": f"{rig.first.name} was upgraded and was handed a leadership, {figures['told']} killed"}


def finish(rig):
    """The others follow, then one goes back and comes again."""
    began = time.monotonic()
    exchange(rig.cluster, rig.cluster.others(rig.first), rig.this)
    rig.backlog.add()
    back = rig.random.choice(rig.cluster.nodes)
    exchange_alone(rig.cluster, back, rig.before)
    rig.backlog.drain(back, "early")
    rig.memberships.change_and_verify()
    if rig.formats.has_newer():
        rig.formats.check_refused(back.name, rig.cluster.others(back)[0])
    exchange(rig.cluster, [back], rig.this)
    return measured(rig, began, f"{back.name} went back and was handed a leadership")


def check_no_start(node, older):
    for version in older:
        version.start_on(node)
        code = node.process.wait(30)
        check(code == NEWER_DATA, f"{version} ended with {code} on newer data:\n{node.log_tail()}")


def switch_on(rig):
    """The cluster writes the data format of this version, and a node is killed. The release does not start on its data, and harms nothing."""
    rig.formats.raise_to(rig.formats.newest)
    rig.formats.check_refused("no node knows a newer one")
    rig.backlog.add()
    node = rig.random.choice(rig.cluster.nodes)
    at = time.monotonic()
    kill(node)
    check_no_start(node, [rig.before])
    hold(rig, 5, 7)
    figures = measured(rig, at, f"format {rig.formats.newest}; {node.name} was killed, and {rig.before} did not start on it")
    rig.this.start_on(node)
    return {**figures, "resumed": rig.resumed_after(node, at)}


def go_on(rig):
    """All go to the next version, and the cluster to its data format. Older versions do not start on that, and harm nothing."""
    began = time.monotonic()
    current, = rig.formats.written()
    *first, last = rig.random.sample(rig.cluster.nodes, 3)
    rig.formats.check_refused("no node knows a newer one")
    exchange(rig.cluster, first, rig.following)
    rig.formats.check_refused(last.name)
    exchange(rig.cluster, [last], rig.following)
    rig.formats.raise_to(current + 1)
    figures = measured(rig, began, None)
    node = rig.random.choice(rig.cluster.nodes)
    kill(node)
    check_no_start(node, [rig.before, rig.this])
    rig.following.start_on(node)
    return {**figures, "told": f"format {current + 1}; {node.name} was killed, and no older version started on it"}
