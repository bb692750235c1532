#!/usr/bin/env python3
"""Upgrades a cluster under load, node by node: from the last release to this version, back, and forth again. Nothing acknowledged is missing,
doubled or out of order. History, chats, edits, scheduled messages, a sink and a bridge are in use throughout. Leaderships are transferred from the
release to this version, and the other way.

    tests/outer/released.py                                       # builds the release, once
    tests/outer/rolling.py --magpie target/debug/magpie [--seed N] [--long]

The binary is a debug build, so it can also play the next release, which knows one data format more. The cluster is upgraded to that too with --long,
or if this version brings no new format.
"""

import argparse
import json
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import released
from durable import show, trial
from durable_faults import hold, kill, kill_one
from durable_rig import Rig
from nodes import STEADY, Cluster
from report import Failure, Suite, check, say, wait_until
from rolling_backlog import Backlog
from rolling_features import Chat
from rolling_memberships import Memberships
from stored_features import SETTINGS

# The exit code of a node that finds data of a newer format.
NEWER_DATA = 72
# A leader logs this when it has returned a partition to its preferred node.
TRANSFERRED = re.compile(r"leadership transfer to the preferred node.*partition=(\w+) to=(\w+) outcome=Ok")


class Version:
    """What nodes can run."""

    def __init__(self, name, magpie, formats_ahead=0):
        self.name, self.magpie = name, Path(magpie).resolve()
        self.environment = {"FORMATS_AHEAD": str(formats_ahead), **SETTINGS}

    def __str__(self):
        return self.name

    def start_on(self, node):
        node.run_by(self.magpie, self.environment)
        node.start()


def exchange(cluster, nodes, version):
    """Restarts these nodes with this version, one after the other, as the docs tell operators to."""
    for node in nodes:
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
        if has_taken_over(logged):
            return
    check(False, f"no leadership was transferred to {node.name}, which alone runs {version}, after three restarts")


class Formats:
    """The data format of the cluster, as operators see and raise it."""

    def __init__(self, cluster, magpie):
        self.cluster, self.magpie = cluster, magpie

    def written(self):
        """Those that the data directories are marked with."""
        return {int((node.directory / "FORMAT").read_text()) for node in self.cluster.nodes}

    def newest(self):
        """The newest that this version knows, as `magpie --version` tells it."""
        told = subprocess.run([self.magpie, "--version"], capture_output=True, text=True, timeout=60, check=True).stdout
        return int(re.search(r"data format (\d+)", told)[1])

    def has_newer(self):
        return self.newest() > max(self.written())

    def upgrade(self, node=None):
        """`magpie ctl upgrade`: what it tells, or None and why it refuses."""
        node = node or self.cluster.nodes[0]
        command = [self.magpie, "ctl", "--http", f"{node.host}:{node.http}", "--token-file", self.cluster.home / "token", "--json", "upgrade"]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False)
        return (json.loads(done.stdout), "") if done.returncode == 0 else (None, done.stderr.strip())

    def check_refused(self, why, node=None):
        told, refused = self.upgrade(node)
        check(told is None and why in refused, f"ctl upgrade was not refused for \"{why}\": {told or refused}")

    def raise_to(self, wanted):
        """Asks until the node has heard of all others what they run."""
        answers = []
        wait_until("ctl upgrade succeeds", 15, lambda: answers.append(self.upgrade()) or answers[-1][0], every=0.5)
        told = answers[-1][0]
        check(told["format"] == wanted and self.written() == {wanted}, f"format {wanted} is not written everywhere: {told}, {self.written()}")


def measured(rig, since, told):
    """With the longest time that the median publisher waited."""
    return {"gap": rig.longest_gap(since, time.monotonic()), "gap_aim": 1.0, "told": told}


def begin(first, this):
    """One node is upgraded, and one is killed while the versions are mixed."""
    def fault(rig):
        exchange_alone(rig.cluster, first, this)
        figures = kill_one(rig)
        return {**figures, "told": f"{first.name} was upgraded and was handed a leadership, {figures['told']} killed"}

    return fault


def finish(others, before, this, formats, backlog, memberships):
    """The others follow, then one goes back and comes again."""
    def fault(rig):
        began = time.monotonic()
        exchange(rig.cluster, others, this)
        backlog.add()
        back = rig.random.choice(rig.cluster.nodes)
        exchange_alone(rig.cluster, back, before)
        backlog.drain(back, "early")
        memberships.change_and_verify()
        if formats.has_newer():
            formats.check_refused(back.name, rig.cluster.others(back)[0])
        exchange(rig.cluster, [back], this)
        return measured(rig, began, f"{back.name} went back and was handed a leadership")

    return fault


def check_no_start(node, older):
    for version in older:
        version.start_on(node)
        code = node.process.wait(30)
        check(code == NEWER_DATA, f"{version} ended with {code} on newer data:\n{node.log_tail()}")


def switch_on(before, this, formats, backlog, memberships):
    """The cluster writes the data format of this version, and a node is killed. The release does not start on its data, and harms nothing."""
    def fault(rig):
        with memberships.converting():
            try:
                formats.raise_to(formats.newest())
            except Failure:
                # The fail point can kill a node before `ctl upgrade` has its answer.
                if all(it.process.poll() is None for it in rig.cluster.nodes):
                    raise
        check(formats.written() == {formats.newest()}, f"the nodes write the formats {formats.written()}")
        formats.check_refused("no node knows a newer one")
        backlog.add()
        node = rig.random.choice(rig.cluster.nodes)
        at = time.monotonic()
        kill(node)
        check_no_start(node, [before])
        hold(rig, 5, 7)
        figures = measured(rig, at, f"format {formats.newest()}; {node.name} was killed, and {before} did not start on it")
        this.start_on(node)
        return {**figures, "resumed": rig.resumed_after(node, at)}

    return fault


def go_on(older, following, formats):
    """All go to the next version, and the cluster to its data format. Older versions do not start on that, and harm nothing."""
    def fault(rig):
        began = time.monotonic()
        current, = formats.written()
        *first, last = rig.random.sample(rig.cluster.nodes, 3)
        formats.check_refused("no node knows a newer one")
        exchange(rig.cluster, first, following)
        formats.check_refused(last.name)
        exchange(rig.cluster, [last], following)
        formats.raise_to(current + 1)
        figures = measured(rig, began, None)
        node = rig.random.choice(rig.cluster.nodes)
        kill(node)
        check_no_start(node, older)
        following.start_on(node)
        return {**figures, "told": f"format {current + 1}; {node.name} was killed, and no older version started on it"}

    return fault


def step(rig, chat, name, fault, rows):
    with chat.going_on():
        result = trial(rig, name, fault, rows)
    return f"{result}; {chat.verify()}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="a build with fail points")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true", help="default timeouts and partitions, more load, and a second upgrade")
    arguments = parser.parse_args()
    # Nodes do not outlive this process.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    suite = Suite("rolling", arguments.seed)
    if suite.step(f"{released.NAME} is built", check, released.BINARY.exists(), f"{released.BINARY} is missing: run tests/outer/released.py"):
        before = Version(released.NAME, released.BINARY)
        this = Version("this version", arguments.magpie)
        following = Version("the next version", arguments.magpie, formats_ahead=1)
        scenario(suite, (before, this, following), arguments.long)
    return suite.end()


def scenario(suite, versions, is_long):
    before = versions[0]
    cluster = Cluster(before.magpie, defaults={} if is_long else STEADY)
    for node in cluster.nodes:
        node.environment = before.environment
        node.defaults["FAILPOINTS_FILE"] = str(cluster.home / "failpoints")

    def logged_step(*arguments):
        """Prints the end of each node's log if the step fails."""
        has_passed = suite.step(*arguments)
        if not has_passed:
            for node in cluster.nodes:
                if node.log.exists():
                    say(f"-- the last lines of {node.name}\n{node.log_tail(40)}")
        return has_passed

    with cluster.keeping_home():
        if logged_step(f"three nodes of {before} start", lambda: cluster.__enter__() and None):
            upgrade(suite, logged_step, cluster, versions, is_long)


def upgrade(suite, logged_step, cluster, versions, is_long):
    before, this, following = versions
    rig = Rig(cluster, None, suite.random, suite.seed)
    slowdown = 1 if is_long else 4
    for publisher in rig.publishers:
        publisher.pause *= slowdown
    chat = Chat(cluster, before.magpie, slowdown)
    backlog = Backlog(cluster)
    memberships = Memberships(cluster)
    rows = []
    first, *others = suite.random.sample(cluster.nodes, 3)
    formats = Formats(cluster, this.magpie)
    steps = {
        f"one node goes to {this}, one is killed": begin(first, this),
        f"all go to {this}, one back to {before} and forth again": finish(others, before, this, formats, backlog, memberships),
    }
    if formats.has_newer():
        steps[f"the cluster writes the data format of {this}"] = switch_on(before, this, formats, backlog, memberships)
    if is_long or not formats.has_newer():
        steps[f"all go to {following}, and write its data format"] = go_on([before, this], following, formats)
    try:
        setup = {
            "a chat gets history, a member, a sink and a bridge": chat.start,
            "users get pages of memberships": memberships.start,
            "sessions get a backlog": backlog.start,
            "clients start and subscribe": rig.start,
        }
        if all(logged_step(*it) for it in setup.items()):
            for name, fault in steps.items():
                logged_step(name, step, rig, chat, name, fault, rows)
                logged_step("the memberships are whole", memberships.change_and_verify)
            logged_step("the backlog of all versions arrives", backlog.drain, first, "late")
    finally:
        rig.stop()
        chat.stop()
        cluster.__exit__(None, None, None)
    show(rows)


if __name__ == "__main__":
    sys.exit(main())
