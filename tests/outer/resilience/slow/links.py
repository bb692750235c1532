"""Delays, limits and drops the IP packets between nodes.

Not every kernel has netem, and a TCP relay would hide the fault from the nodes' TCP stacks. So an
impaired link is routed through a TUN device at each end, and a thread carries its packets.
"""

import contextlib
import fcntl
import heapq
import itertools
import os
import random
import select
import socket
import struct
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from kit.programs import run
from network import Network
from report import check

TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001
DEVICE = "impaired"
# A narrow link drops the packets that would queue for longer.
QUEUE_S = 0.25


@dataclass
class Line:
    """One direction of a link. All routes over it share its bandwidth."""

    delay_s: float = 0
    bits_per_s: float = float("inf")
    loss: float = 0
    stalled_until: float = 0
    busy_until: float = 0

    def arrival(self, size: int) -> float | None:
        """Returns when a packet that is sent now arrives, or None if it is lost."""
        now = time.monotonic()
        if random.random() < self.loss or self.busy_until > now + QUEUE_S:
            return None
        self.busy_until = max(self.busy_until, now) + 8 * size / self.bits_per_s
        return max(self.busy_until + self.delay_s, self.stalled_until)


# The keys are the addresses of the sender and the receiver.
Routes = dict[tuple[str, str], Line]


class Links:
    def __init__(self, network: Network, stack: contextlib.ExitStack) -> None:
        self.namespaces = dict(zip(network.hosts, network.namespaces))
        self.devices = {host: stack.enter_context(tun_device(host, namespace)) for host, namespace in self.namespaces.items()}
        self.routes: Routes = {}
        self.carried = 0
        self.stop = threading.Event()
        carrier = stack.enter_context(ThreadPoolExecutor(1)).submit(self._carry)
        stack.callback(carrier.result)
        stack.callback(self.stop.set)

    @contextlib.contextmanager
    def impaired(self, routes: Routes) -> Iterator[None]:
        before = self.carried
        self.routes |= routes
        self._route("add", routes)
        try:
            yield
        finally:
            self._route("delete", routes)
        check(self.carried > before, "no packet took the impaired links")

    def _route(self, verb: str, routes: Routes) -> None:
        for host, namespace in self.namespaces.items():
            commands = "".join(f"route {verb} {receiver} dev {DEVICE}\n" for sender, receiver in routes if sender == host)
            run(["ip", "-n", namespace, "-batch", "-"], stdin=commands)

    def _carry(self) -> None:
        in_flight: list[tuple[float, int, str, bytes]] = []
        order = itertools.count()
        while not self.stop.is_set():
            wait_s = max(in_flight[0][0] - time.monotonic(), 0) if in_flight else 0.1
            for device in select.select(self.devices.values(), [], [], wait_s)[0]:
                packet = os.read(device, 1 << 16)
                receiver = socket.inet_ntoa(packet[16:20])
                if line := self.routes.get((socket.inet_ntoa(packet[12:16]), receiver)):
                    self.carried += 1
                    if arrival := line.arrival(len(packet)):
                        heapq.heappush(in_flight, (arrival, next(order), receiver, packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                *_, receiver, packet = heapq.heappop(in_flight)
                os.write(self.devices[receiver], packet)


@contextlib.contextmanager
def tun_device(host: str, namespace: str) -> Iterator[int]:
    with open("/dev/net/tun", "r+b", buffering=0) as device:
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN_NO_PI))
        run(["ip", "link", "set", DEVICE, "netns", namespace])
        run(["ip", "-n", namespace, "address", "add", host, "dev", DEVICE])
        run(["ip", "-n", namespace, "link", "set", DEVICE, "txqueuelen", "10000", "up"])
        # A reply may leave by another device than its request came in.
        run(["ip", "netns", "exec", namespace, "tee", "/proc/sys/net/ipv4/conf/all/rp_filter"], stdin="2")
        yield device.fileno()
