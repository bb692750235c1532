"""Measures the CPU that three idle nodes use together. It is not part of any run, and needs release builds and an idle machine.

    python -B tests/outer/idle_cost.py target/release/magpie [OTHER_BINARY] --partitions 8 64 --offline 0 1000
"""

import argparse
import itertools
import statistics
import time
from pathlib import Path

import packets
from nodes import Cluster

# Leaders have moved to their preferred nodes by then.
SETTLE_S = 8


def cpu_s(cluster: Cluster) -> float:
    threads = (path for node in cluster.nodes for path in Path(f"/proc/{node.process.pid}/task").glob("*/schedstat"))
    return sum(int(path.read_text().split()[0]) for path in threads) / 1e9


def measure(magpie: str, partitions: int, offline: int, seconds: float) -> float:
    """Returns percent of a core."""
    with Cluster(magpie, flags=("--partitions", str(partitions))) as cluster:
        for number in range(offline):
            client = packets.connected(cluster.nodes[number % 3].mqtt, f"device-{number}", 5, clean=False, properties=packets.session_expiry(86400))
            client.send(packets.GOODBYE)
            client.close(in_order=True)
        time.sleep(SETTLE_S)
        # The median leaves out the seconds in which a thread has ended.
        samples = []
        for _ in range(int(seconds / 2)):
            before = cpu_s(cluster)
            time.sleep(2)
            samples.append((cpu_s(cluster) - before) * 50)
        return statistics.median(samples)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", nargs="+")
    parser.add_argument("--partitions", type=int, nargs="+", default=[8, 64])
    parser.add_argument("--offline", type=int, nargs="+", default=[0, 500], help="offline sessions with an expiry")
    parser.add_argument("--seconds", type=float, default=14)
    options = parser.parse_args()
    for partitions, offline, magpie in itertools.product(options.partitions, options.offline, options.binaries):
        print(f"{magpie}, {partitions} partitions, {offline} offline sessions: {measure(magpie, partitions, offline, options.seconds):.1f} % of a core")


if __name__ == "__main__":
    main()
