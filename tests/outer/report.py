"""Steps of a suite, what came of them, and the exit code."""

import argparse
import random
import signal
import sys
import time
import traceback


class Failure(Exception):
    """What was found is not what was promised."""


def check(holds, message):
    """Ends the step when something does not hold."""
    if not holds:
        raise Failure(message)


def wait_until(what, seconds, condition, every=0.05):
    """Waits until the condition is true, and answers after how many seconds that was."""
    started = time.monotonic()
    while True:
        # Looked at before: this process may stand still too, and looks once more then.
        is_late = time.monotonic() - started > seconds
        if condition():
            return time.monotonic() - started
        if is_late:
            raise Failure(f"{what}: not within {seconds} s")
        time.sleep(every)


def parser_of(description):
    """Returns a parser with the options of every script. From now on, SIGTERM lets the script end its nodes."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="the binary")
    parser.add_argument("--seed", type=int)
    return parser


class Suite:
    """Runs steps one after the other; a failed one does not keep the next from running."""

    def __init__(self, name, seed=None):
        self.name = name
        self.seed = seed if seed is not None else random.SystemRandom().randrange(1 << 32)
        self.random = random.Random(self.seed)
        self.passed = 0
        self.failed = 0
        self.skipped = 0
        say(f"== {name}, seed {self.seed}")

    def step(self, name, function, *arguments):
        """Runs one step; it may answer a remark to be shown. Answers whether it passed."""
        started = time.monotonic()
        try:
            remark = function(*arguments)
        except Exception as error:  # noqa: BLE001 - any end of a step is a result
            self.failed += 1
            say(f"FAILED {name} ({time.monotonic() - started:.1f} s): {error}")
            if not isinstance(error, Failure):
                traceback.print_exc(file=sys.stdout)
            return False
        self.passed += 1
        say(f"ok     {name} ({time.monotonic() - started:.1f} s)" + (f": {remark}" if remark else ""))
        return True

    def skip(self, name, reason):
        """Reports a check that cannot run here. The summaries of run.py and .ci/run repeat this line."""
        self.skipped += 1
        say(f"SKIPPED {name}: {reason}")

    def end(self):
        """Prints the sum as the last line; answers the exit code."""
        say(f"{self.passed} passed, {self.failed} failed, {self.skipped} skipped")
        return 0 if self.failed == 0 and self.passed + self.skipped > 0 else 1


def say(text):
    print(text, flush=True)
