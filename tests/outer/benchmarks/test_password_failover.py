"""Measures how long clients with passwords need to return after their node was killed.

    pytest tests/outer/benchmarks -k password_failover --magpie=target/release/magpie --set users=3000 --set connections=60000

All clients have persistent sessions and start on one of three nodes, which use TLS between them.
"""

import asyncio
import resource
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import packets
from kit.cluster import Cluster, Node
from kit.programs import run

CONCURRENT_CLIENTS = 500
RETRY_AFTER_S = 0.2
# The socket module has it from Python 3.12 on.
IP_BIND_ADDRESS_NO_PORT = 24


def require_tls(cluster: Cluster) -> None:
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1"
    leaf = "-CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    for command in (f"{make} -subj /CN=ca -keyout ca.key -out ca.pem", f"{make} -subj /CN=node -keyout node.key -out node.pem {leaf}"):
        run(command.split(), cwd=cluster.home)
    for node in cluster.nodes:
        node.arguments += [f"--cluster-tls-{flag}={cluster.home / name}" for flag, name in (("cert", "node.pem"), ("key", "node.key"), ("ca", "ca.pem"))]


def add_users(node: Node, count: int) -> None:
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda user: node.ctl("user", "add", f"user-{user}", stdin=f"secret-{user}"), range(count)))


async def connect_all(ports: list[int], users: int, connections: int, is_session_present: bool) -> list[socket.socket]:
    loop, sockets = asyncio.get_running_loop(), []

    async def connect(number: int) -> bool:
        client = socket.socket()
        client.setblocking(False)
        # Many source addresses, because each has a limited number of ports.
        client.setsockopt(socket.SOL_IP, IP_BIND_ADDRESS_NO_PORT, 1)
        client.bind((f"127.0.1.{number % 199 + 1}", 0))
        user = number % users
        try:
            await loop.sock_connect(client, ("127.0.0.1", ports[number % len(ports)]))
            client.send(packets.connect(f"device-{number}", 4, clean=False, keep_alive_s=0, username=f"user-{user}", password=f"secret-{user}"))
            answer = await loop.sock_recv(client, 4)
        except OSError:
            answer = b""
        # Return code 3 is Server Unavailable.
        if answer[3:] in (b"", b"\3"):
            client.close()
            return False
        assert answer[3] == 0 and answer[2] >= is_session_present, f"device-{number} got {answer.hex()}"
        sockets.append(client)
        return True

    async def connect_each(first: int) -> None:
        for number in range(first, connections, CONCURRENT_CLIENTS):
            while not await connect(number):
                await asyncio.sleep(RETRY_AFTER_S)

    await asyncio.gather(*(connect_each(first) for first in range(CONCURRENT_CLIENTS)))
    return sockets


def hashed(node: Node) -> int:
    return int(node.api.metrics()['magpie_auth_password_checks_total{by="hash"}'])


@pytest.mark.timeout(0)
def test_password_failover(magpie, parameter) -> None:
    users = parameter("users", 3000)
    connections = parameter("connections", 60_000)
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert files_max > connections + 1000, f"a process may open only {files_max} files: raise `ulimit -Hn`, or lower `connections`"
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    cluster = Cluster(magpie)
    require_tls(cluster)
    with cluster:
        lost, *survivors = cluster.nodes
        add_users(lost, users)
        started = time.monotonic()
        clients = asyncio.run(connect_all([lost.mqtt], users, connections, False))
        print(f"first logins: {time.monotonic() - started:.1f} s, {hashed(lost)} passwords hashed")
        time.sleep(5)
        started = time.monotonic()
        lost.kill()
        for client in clients:
            client.close()
        clients = asyncio.run(connect_all([node.mqtt for node in survivors], users, connections, True))
        elapsed, slow_checks = time.monotonic() - started, sum(map(hashed, survivors))
        print(f"after the kill: {len(clients)} clients are back in {elapsed:.1f} s, {slow_checks} passwords hashed")
        assert slow_checks == 0, "the survivors hashed passwords"
