"""Measures how long clients with passwords need to return after their node was killed. It is not part of any run, and needs a release build.

    python -B tests/outer/guards/password_failover.py --magpie target/release/magpie --users 3000 --connections 60000

All clients have persistent sessions and start on one of three nodes, which use TLS between them.
"""

import argparse
import asyncio
import re
import resource
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import packets
from nodes import Cluster, Node, http
from report import check

CONCURRENT_CLIENTS = 500
RETRY_AFTER_S = 0.2
# The socket module has it from Python 3.12 on.
IP_BIND_ADDRESS_NO_PORT = 24


def require_tls(cluster: Cluster) -> None:
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1"
    leaf = "-CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    for command in (f"{make} -subj /CN=ca -keyout ca.key -out ca.pem", f"{make} -subj /CN=node -keyout node.key -out node.pem {leaf}"):
        subprocess.run(command.split(), cwd=cluster.home, check=True, capture_output=True)
    for node in cluster.nodes:
        node.arguments += [f"--cluster-tls-{flag}={cluster.home / name}" for flag, name in (("cert", "node.pem"), ("key", "node.key"), ("ca", "ca.pem"))]


def add_users(magpie: str, cluster: Cluster, count: int) -> None:
    ctl = [magpie, "ctl", "--http", f"127.0.0.1:{cluster.nodes[0].http}", "--token-file", str(cluster.home / "token")]

    def add(user: int) -> None:
        subprocess.run([*ctl, "user", "add", f"user-{user}"], input=f"secret-{user}".encode(), check=True, capture_output=True)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(count)))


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
        check(answer[3] == 0 and answer[2] >= is_session_present, f"device-{number} got {answer.hex()}")
        sockets.append(client)
        return True

    async def connect_each(first: int) -> None:
        for number in range(first, connections, CONCURRENT_CLIENTS):
            while not await connect(number):
                await asyncio.sleep(RETRY_AFTER_S)

    await asyncio.gather(*(connect_each(first) for first in range(CONCURRENT_CLIENTS)))
    return sockets


def hashed(node: Node) -> int:
    found = re.search(r'^magpie_auth_password_checks_total\{by="hash"\} (\d+)', http(node.http, "/metrics", token=node.token)[1], re.MULTILINE)
    check(found, f"{node.name} does not count its password checks")
    return int(found[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="the binary")
    parser.add_argument("--users", type=int, default=3000)
    parser.add_argument("--connections", type=int, default=60_000)
    options = parser.parse_args()
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    check(files_max > options.connections + 1000, f"a process may open only {files_max} files: raise `ulimit -Hn`, or lower --connections")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    cluster = Cluster(options.magpie)
    require_tls(cluster)
    with cluster:
        lost, *survivors = cluster.nodes
        add_users(options.magpie, cluster, options.users)
        started = time.monotonic()
        clients = asyncio.run(connect_all([lost.mqtt], options.users, options.connections, False))
        print(f"first logins: {time.monotonic() - started:.1f} s, {hashed(lost)} passwords hashed")
        time.sleep(5)
        started = time.monotonic()
        lost.kill()
        for client in clients:
            client.close()
        clients = asyncio.run(connect_all([node.mqtt for node in survivors], options.users, options.connections, True))
        elapsed, slow_checks = time.monotonic() - started, sum(map(hashed, survivors))
        print(f"after the kill: {len(clients)} clients are back in {elapsed:.1f} s, {slow_checks} passwords hashed")
        check(slow_checks == 0, "the survivors hashed passwords")


if __name__ == "__main__":
    main()
