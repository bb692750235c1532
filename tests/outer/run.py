#!/usr/bin/env python3
"""Runs the outer suites, each with a time limit, and sums them up. Without names: all."""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

# Name and time limit in seconds.
SUITES = {"interop": 1500, "popular": 300, "compare": 285, "stored": 285, "recovery": 780, "messenger": 600, "page": 900, "generators": 240, "backend": 180, "push": 420, "chats": 285, "dashboard": 600, "operations": 600, "guards": 400, "faults": 600, "durable": 600, "sinks": 600, "shares": 600, "attacks": 600, "bytefuzz": 240, "failpoints": 480, "rare": 480, "surroundings": 420, "examples": 300, "rolling": 600, "install": 600, "compose": 1700, "soak": 600, "zones": 420, "helm": 600, "backups": 600, "availability": 420, "slow": 5400, "fairness": 600, "costs": 900, "database": 420, "expo": 1800}
# The flags and the time limit of the long variants.
LONG = {
    "availability": (["--long"], 7200),
    "backups": (["--long"], 1500),
    "chats": (["--long"], 285),
    "compare": (["--seconds", "600"], 1500),
    "compose": (["--long"], 5400),
    "database": (["--long"], 1200),
    "durable": (["--all"], 2400),
    "bytefuzz": (["--minutes", "10", "--seeds", "10"], 1500),
    "failpoints": (["--all"], 2700),
    "helm": (["--long"], 900),
    "install": (["--long"], 600),
    "interop": (["--long"], 1500),
    "messenger": (["--long"], 900),
    "page": (["--long"], 900),
    "push": (["--long"], 420),
    "recovery": (["--long"], 1800),
    "rolling": (["--long"], 900),
    "sinks": (["--long"], 2400),
    "soak": (["--long"], 8100),
}
# Chromium aborts its requests, also those to loopback, whenever a network interface changes, as when another suite starts a container.
# So the suites with a browser get their own network namespace, where the system permits that.
WITH_BROWSER = {"dashboard", "examples", "interop", "page"}
# With only loopback, pages are told that they are offline. An IPv6 address would appear late, which is a change.
ISOLATED = ["unshare", "--net", "sh", "-ec", """
    ip link add eth0 type veth peer name eth1
    ip address add 10.0.0.1/32 dev eth0
    for device in lo eth0 eth1; do ip link set $device addrgenmode none up; done
    exec "$@"
""", "sh"]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"of {', '.join(SUITES)}")
    parser.add_argument("--magpie", required=True, help="the binary")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true", help=f"the long variants of {', '.join(LONG)}")
    arguments = parser.parse_args()
    if unknown := set(arguments.suites) - set(SUITES):
        parser.error(f"there is no suite {', '.join(unknown)}")
    # Whoever ends this process ends the suite too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    passed = failed = 0
    skipped = []
    for name in arguments.suites or SUITES:
        one = run(name, arguments)
        passed, failed = passed + one[0], failed + one[1]
        skipped += [f"   {name} skipped {line}" for line in one[2]]
    print(*skipped, f"{passed} passed, {failed} failed, {len(skipped)} skipped", sep="\n", flush=True)
    return 0 if failed == 0 else 1


def run(name, arguments):
    """How many steps passed and failed, and which were skipped; a suite that does not end in order has failed once more."""
    flags, limit = LONG[name] if arguments.long and name in LONG else ([], SUITES[name])
    folder = Path(__file__).with_name(name)
    script = folder if (folder / "__main__.py").exists() else folder.with_suffix(".py")
    command = [sys.executable, "-B", str(script), *flags, "--magpie", str(Path(arguments.magpie).resolve())]
    if arguments.seed is not None:
        command += ["--seed", str(arguments.seed)]
    if name in WITH_BROWSER and can_isolate():
        command = ISOLATED + command
    started = time.monotonic()
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True,
                               env={**os.environ, "PYTHONUNBUFFERED": "1"}, start_new_session=True)
    deadline = time_limit(limit, process)
    last = ""
    skipped = []
    try:
        for line in process.stdout:
            print(line, end="", flush=True)
            last = line
            if line.startswith("SKIPPED "):
                skipped.append(line.removeprefix("SKIPPED ").rstrip())
        code = process.wait()
    finally:
        deadline.cancel()
        if process.poll() is None:
            process.send_signal(signal.SIGINT)
            process.wait(30)
    sums = re.fullmatch(r"(\d+) passed, (\d+) failed, \d+ skipped\n", last)
    passed, failed = (int(sums[1]), int(sums[2])) if sums else (0, 0)
    took = time.monotonic() - started
    if code != 0 and failed == 0 or sums is None:
        print(f"FAILED {name} ended with {code} after {took:.0f} s (limit {limit} s)", flush=True)
        failed += 1
    print(f"   {name} took {took:.0f} s\n", flush=True)
    return passed, failed, skipped


def can_isolate():
    return shutil.which("unshare") and subprocess.run([*ISOLATED, "true"], stderr=subprocess.DEVNULL, check=False).returncode == 0


def time_limit(seconds, process):
    """Ends the suite when its time is over; SIGINT first, so that it can clean up."""
    def end():
        process.send_signal(signal.SIGINT)
        try:
            process.wait(60)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)

    timer = threading.Timer(seconds, end)
    timer.start()
    return timer


if __name__ == "__main__":
    sys.exit(main())
