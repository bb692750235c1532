"""One slow node does not harm the clients of the others, and a short stall closes no idle client.

    python tests/outer/slow --magpie target/release/magpie [--only TEXT]... [--jobs COUNT]

Each case takes about a minute, with its own cluster, process and network namespace. Failures,
losses, closed connections, wills and alarms are checked. Latencies are only reported.
"""

import argparse
import asyncio
import contextlib
import dataclasses
import json
import random
import shutil
import signal
import subprocess
import sys
import traceback
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

from cases import CASES, Case
from load import OPERATIONS
from rig import Rig
from trial import Result

import disks
from kit.programs import output, output_or_none
from report import Failure, Skipped, Suite, check, say

CASE_LIMIT_S = 300
COLUMNS = (*OPERATIONS, "Slowest", "Failed", "Leaves", "Returns", "Alarm")
LEGEND = """
Latencies are medians in milliseconds for the clients of healthy nodes: before the fault, and from 15 s after its onset. Bold ones exceed twice
the usual latency plus 50 ms. "Slowest" and "Failed" also count from 15 s. The node leaves the load balancer, and the alarm is raised, at the
given times after the onset; it returns at the given time after the end of the fault.
"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="cases:\n  " + "\n  ".join(CASES), formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", metavar="TEXT", action="append", help="cases whose name contains this; may be repeated")
    parser.add_argument("--jobs", metavar="COUNT", type=int, default=1, help="clusters that run at once; cases that saturate the CPU still run alone")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    if options.worker:
        random.seed(options.seed)
        say(json.dumps(dataclasses.asdict(work(CASES[options.worker], options.magpie))))
        return 0
    names = [name for name in CASES if any(text in name for text in options.only or [""])]
    runner = Runner(Suite("slow", options.seed), options.magpie.resolve())
    runner.run([name for name in names if not CASES[name].saturates], options.jobs)
    runner.run([name for name in names if CASES[name].saturates], 1)
    runner.print_table()
    return runner.suite.end()


class Runner:
    def __init__(self, suite: Suite, magpie: Path) -> None:
        self.suite = suite
        self.command = ["unshare", "--net", sys.executable, "-B", str(Path(__file__).parent), f"--magpie={magpie}", f"--seed={suite.seed}"]
        self.workers: list[subprocess.Popen[str]] = []
        self.rows: list[list[str]] = []

    def run(self, names: list[str], jobs: int) -> None:
        with ThreadPoolExecutor(jobs) as pool:
            futures = {name: pool.submit(self._run_worker, name) for name in names}
            try:
                for name, future in futures.items():
                    self.suite.step(name, self._report, name, future)
            finally:
                pool.shutdown(wait=False, cancel_futures=True)
                # A worker must thaw its disks, so it is interrupted once, and never killed.
                for worker in self.workers:
                    worker.send_signal(signal.SIGINT)

    def _run_worker(self, name: str) -> list[str]:
        if reason := why_not(CASES[name]):
            raise Skipped(reason)
        worker = subprocess.Popen([*self.command, f"--worker={name}"], stdout=subprocess.PIPE, text=True, start_new_session=True)
        self.workers.append(worker)
        printed, _ = worker.communicate()
        check(worker.returncode == 0, f"the worker ended with {worker.returncode}: {printed}")
        return printed.splitlines()

    def _report(self, name: str, future: Future[list[str]]) -> str:
        *lines, last = future.result()
        say("\n".join(lines))
        result = Result(**json.loads(last))
        if result.row:
            self.rows.append([name, *(result.row.get(column, "–") for column in COLUMNS)])
        remarks = "; ".join(result.remarks)
        check(not result.problems, "\n       - ".join([remarks, *result.problems]))
        return remarks

    def print_table(self) -> None:
        if self.rows:
            say(LEGEND)
            for cells in (["Fault", *COLUMNS], ["---", *["---:"] * len(COLUMNS)], *self.rows):
                say(f"| {' | '.join(cells)} |")
            say("")


def why_not(case: Case) -> str:
    if missing := [tool for tool in ("haproxy", "ip", "nft") if not shutil.which(tool)]:
        return f"it needs {', '.join(missing)}"
    if output_or_none(["unshare", "--net", "ip", "tuntap", "add", "mode", "tun"]) is None:
        return "it needs root, network namespaces and TUN devices"
    return disks.why_not() if case.has_disks else ""


def work(case: Case, magpie: Path) -> Result:
    result = Result()

    async def run(rig: Rig) -> None:
        # HTTP requests that hang must not delay the next ones.
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(256))
        async with asyncio.timeout(CASE_LIMIT_S):
            await case.run(rig, result)

    output(["ip", "link", "set", "lo", "up"], 20)
    try:
        with contextlib.ExitStack() as stack:
            asyncio.run(run(Rig(magpie, case.nodes, case.has_disks, stack)))
    except* (Failure, OSError) as errors:
        for error in errors.exceptions:
            callers = [frame.name for frame in traceback.extract_tb(error.__traceback__) if Path(frame.filename).parent == Path(__file__).parent]
            result.problems.append(f"aborted in {' > '.join(callers)}: {error!r}")
    return result


if __name__ == "__main__":
    sys.exit(main())
