"""A relay in front of each node's cluster port, which records the gRPC messages between nodes.

It needs nothing of the binary, so it counts the same way for an older release.
"""

import asyncio
import contextlib
import functools
import io
import threading
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Self

from kit.cluster import Cluster, Node, free_ports

PREFACE_BYTES = 24
DATA, HEADERS = 0, 1
# The indexes of `:path` in the static table of HPACK.
PATH = (4, 5)
# The symbols of HPACK's canonical Huffman code with up to 8 bits, which cover all method names.
SYMBOLS = {5: "012aceiost", 6: " %-./3456789=A_bdfghlmnpru", 7: ":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz", 8: "&*,;XZ"}


@dataclass(frozen=True)
class Message:
    # Such as `/magpie.cluster.v1.Partitions/Tail`.
    method: str
    server: Node
    is_request: bool
    body: bytes


class Tap:
    """Enter it before the cluster starts."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.messages: list[Message] | None = None
        self.held: list[tuple[asyncio.StreamWriter, bytes]] | None = None
        self.runner = asyncio.Runner()
        self.loop = self.runner.get_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.servers: list[asyncio.Server] = []

    def __enter__(self) -> Self:
        addresses = []
        for node in self.cluster.nodes:
            port = free_ports(1)
            self.servers.append(self.runner.run(asyncio.start_server(functools.partial(self.relay, node), node.host, port)))
            addresses.append(f"{node.host}:{port}")
        for node, address in zip(self.cluster.nodes, addresses, strict=True):
            node.defaults["MAGPIE_CLUSTER_ADVERTISE"] = address
            node.arguments[node.arguments.index("--seeds") + 1] = ",".join(addresses)
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        for server in self.servers:
            server.close()
        self.runner.close()

    @contextlib.contextmanager
    def recording(self) -> Iterator[list[Message]]:
        """The list grows until the block ends."""
        self.messages = []
        try:
            yield self.messages
        finally:
            self.messages = None

    @contextlib.contextmanager
    def holding(self) -> Iterator[None]:
        """In this block, frames pass only at a `release`."""
        self.release()
        try:
            yield
        finally:
            self.release(keeps_holding=False)

    def release(self, keeps_holding: bool = True) -> None:
        async def write() -> None:
            for target, frame in self.held or []:
                target.write(frame)
            self.held = [] if keeps_holding else None

        asyncio.run_coroutine_threadsafe(write(), self.loop).result()

    async def relay(self, node: Node, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError, asyncio.CancelledError), contextlib.closing(to_client):
            from_server, to_server = await asyncio.open_connection(node.host, node.cluster)
            with contextlib.closing(to_server):
                to_server.write(await from_client.readexactly(PREFACE_BYTES))
                methods: dict[bytes, str] = {}
                await asyncio.gather(self.forward(node, methods, from_client, to_server, True), self.forward(node, methods, from_server, to_client, False))

    async def forward(self, node: Node, methods: dict[bytes, str], source: asyncio.StreamReader, target: asyncio.StreamWriter, is_request: bool) -> None:
        """Copies the HTTP/2 frames of one direction. Nodes send neither padding nor priorities."""
        unfinished: dict[bytes, bytearray] = defaultdict(bytearray)
        while True:
            head = await source.readexactly(9)
            payload = await source.readexactly(int.from_bytes(head[:3]))
            stream = head[5:]
            if head[3] == HEADERS and is_request:
                methods[stream] = path_of(io.BytesIO(payload))
            elif head[3] == DATA:
                data = unfinished[stream]
                data += payload
                while len(data) >= (end := 5 + int.from_bytes(data[1:5])):
                    if (messages := self.messages) is not None:
                        messages.append(Message(methods[stream], node, is_request, bytes(data[5:end])))
                    del data[:end]
            if self.held is not None:
                self.held.append((target, head + payload))
                continue
            target.write(head + payload)
            await target.drain()


def fields(body: bytes) -> dict[int, list[Any]]:
    """The values of a Protocol Buffers message by field number: integers for varints, else bytes."""
    found: dict[int, list[Any]] = defaultdict(list)
    source = io.BytesIO(body)
    while source.tell() < len(body):
        number, kind = divmod(varint(source), 8)
        found[number].append(varint(source) if kind == 0 else source.read({1: 8, 5: 4}.get(kind) or varint(source)))
    return found


def path_of(block: io.BytesIO) -> str:
    """Nodes send `:path` as a literal, after fields with indexed names, so this needs no table."""
    while True:
        first = block.read(1)[0]
        if first & 0x80:
            prefixed(first, 0x7F, block)
            continue
        name = prefixed(first, 0x3F if first & 0x40 else 0x0F, block)
        value = block.read(prefixed(block.read(1)[0], 0x7F, block))
        if name in PATH:
            return from_huffman(value)


@functools.cache
def from_huffman(value: bytes) -> str:
    text = ""
    code = length = 0
    for bit in "".join(f"{byte:08b}" for byte in value):
        code = 2 * code + int(bit)
        length += 1
        symbols = SYMBOLS.get(length, "")
        if code < len(symbols):
            text += symbols[code]
            code = length = 0
        else:
            code -= len(symbols)
    return text


def prefixed(first: int, mask: int, rest: io.BytesIO) -> int:
    return first & mask if first & mask < mask else mask + varint(rest)


def varint(source: io.BytesIO) -> int:
    byte = source.read(1)[0]
    return byte if byte < 128 else byte & 127 | varint(source) << 7
