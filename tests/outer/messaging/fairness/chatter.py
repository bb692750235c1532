"""Users who write steadily during the whole run.

They have their own process, so that the greedy member's Python code does not add to their latency.
"""

import asyncio
import itertools
import math
import threading
import time
from dataclasses import dataclass

from messaging.fairness.service import Device, Login, connected, eventually

PER_SECOND = 40
# Its start and end on the monotonic clock, which all processes share.
Phase = tuple[float, float]


@dataclass
class Sent:
    topic: str
    text: str
    at: float
    latency_s: float
    code: int
    is_delivered: bool = False


def run(logins: list[Login], topics: list[str], is_over: threading.Event) -> list[Sent]:
    return asyncio.run(chat(logins, topics, is_over))


async def chat(logins: list[Login], topics: list[str], is_over: threading.Event) -> list[Sent]:
    """No message waits for an earlier PUBACK, so a stall counts for all that it delays."""
    devices = [await connected(login) for login in logins]
    ending = asyncio.create_task(asyncio.to_thread(is_over.wait))
    turns = itertools.cycle(itertools.product(topics, devices))
    sending: list[asyncio.Task[Sent]] = []
    while not ending.done():
        topic, device = next(turns)
        sending.append(asyncio.create_task(send(device, topic, f"line {len(sending)}")))
        await asyncio.sleep(1 / PER_SECOND)
    sent = await asyncio.gather(*sending)

    def are_delivered() -> bool:
        everywhere = set.intersection(*(device.messages() for device in devices))
        for it in sent:
            it.is_delivered = (it.topic, it.text) in everywhere
        return all(it.is_delivered or it.code for it in sent)

    await eventually(are_delivered)
    return sent


async def send(device: Device, topic: str, text: str) -> Sent:
    at = time.monotonic()
    puback = await device.attempt(topic, text)
    return Sent(topic, text, at, time.monotonic() - at, puback.code)


def compare(sent: list[Sent], quiet: list[Phase], greedy: list[Phase]) -> str:
    before, during = (p99_ms(sent, phases) for phases in (quiet, greedy))
    return f"{before:7.1f} ms quiet, {during:7.1f} ms greedy, ratio {during / before:.2f}"


def p99_ms(sent: list[Sent], phases: list[Phase]) -> float:
    latencies = sorted(it.latency_s for it in sent if any(start <= it.at < end for start, end in phases))
    return 1000 * latencies[math.ceil(len(latencies) * 0.99) - 1] if latencies else math.nan
