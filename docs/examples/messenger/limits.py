"""How much one user or address may ask of the service. The broker's limits are in magpie.toml."""

import ipaddress
import math
import threading
import time
from collections import Counter

from flask import abort, request

PHONES_MAX = 10
LOGINS_MAX = 20
CLIENTS_MAX = 100
BLOCKS_MAX = 1000
# The chats of a user to which one other user has added them. Without this limit, a stranger could
# fill that user's chat list.
INVITATIONS_OF_ONE_USER_MAX = 100


class Rate:
    """Allows each caller `count` actions per period. It forgets all callers when a period ends."""

    def __init__(self, what: str, count: int, period_s: int) -> None:
        self.what = what
        self.count = count
        self.period_s = period_s
        self.ends = 0.0
        self.used: Counter[str] = Counter()
        self.lock = threading.Lock()

    def take(self, caller: str, actions: int = 1) -> None:
        """Counts actions, or ends the request with 429."""
        with self.lock:
            now = time.monotonic()
            if now >= self.ends:
                self.ends = now + self.period_s
                self.used.clear()
            if self.used[caller] + actions > self.count:
                wait_s = math.ceil(self.ends - now)
                abort(429, f"too many {self.what}: try again in {wait_s:,} s")
            self.used[caller] += actions


SIGN_UPS = Rate("sign-ups from this address", 20, 86_400)
# Counted by address, because a limit for each name would let strangers lock a user out.
PASSWORDS = Rate("passwords from this address", 20, 60)
GROUPS = Rate("new groups", 100, 86_400)
INVITATIONS = Rate("new members", 2000, 86_400)
REPORTS = Rate("reports", 50, 86_400)
BLOCKS = Rate("changes of blocks", 100, 3600)
REQUESTS = Rate("requests", 100, 10)


def address() -> str:
    """The caller's address, or for IPv6 its /64 network, all of which one person may have."""
    caller = ipaddress.ip_address(request.remote_addr or "::")
    if isinstance(caller, ipaddress.IPv6Address):
        return str(caller.ipv4_mapped or ipaddress.ip_network((caller, 64), strict=False))
    return str(caller)
