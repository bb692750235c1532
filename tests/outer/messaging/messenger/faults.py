"""The faults that happen while the users talk."""

import shutil
import signal
import time

from durable_faults import state_of_process
from report import check, wait_until


def faults_of(random, is_long):
    """A node that is away for so long that it is declared down; one that is back at once, or is stopped in order; and the push webhook."""
    long, short = random.sample(range(3), 2)

    def killed(node, seconds):
        def fault(world):
            victim = world.service.cluster.nodes[node]
            world.fleet.node_died_at = time.monotonic()
            world.kills.append(world.fleet.node_died_at)
            victim.kill()
            time.sleep(seconds)
            victim.start()
            world.service.cluster.wait_ready()

        return f"node{node + 1} is killed for {seconds} s", fault

    def stopped(node):
        def fault(world):
            victim = world.service.cluster.nodes[node]
            victim.stop()
            victim.start()
            world.service.cluster.wait_ready()

        return f"node{node + 1} is restarted", fault

    def push_killed(world):
        process = world.service.programs["push.py"].process
        process.kill()
        process.wait()
        time.sleep(1)
        world.service.start("push.py")

    if not is_long:
        return [killed(short, 3)]
    found = [killed(long, 14), random.choice((killed(short, 1), stopped(short))), ("push.py is killed", push_killed)]
    random.shuffle(found)
    return found


def wipe(world):
    """The next fault comes as soon as the new member votes, whether or not it has copied the history."""
    node = world.random.choice(world.service.cluster.nodes)
    node.kill()
    shutil.rmtree(node.directory)
    node.start()
    wait_until("the wiped node is ready", 120, node.is_ready)
    wait_until("it has all replicas", 120, lambda: len(groups := node.status()["groups"]) > 8 and all(len(group["voters"]) == 3 for group in groups), every=0.3)


def lose_power(world):
    """All nodes at once. Without loop devices, they are only killed."""
    cluster = world.service.cluster
    own_disks = world.service.disks.by_node.values() if world.service.disks else []
    for disk in own_disks:
        disk.write_canary()
    for node in cluster.nodes:
        node.signal(signal.SIGSTOP)
    wait_until("the nodes have stopped", 20, lambda: all(state_of_process(node) == "T" for node in cluster.nodes))
    for disk in own_disks:
        disk.copy()
    for node in cluster.nodes:
        node.kill()
    left = [disk.replace() for disk in own_disks]
    for node in cluster.nodes:
        node.start()
    cluster.wait_ready()
    check(not any(left), f"files that were not synced still have {left} bytes")
