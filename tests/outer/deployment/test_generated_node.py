"""A node with the files of `magpie init --proxy-protocol`, as strict TLS clients, AWS's load balancer and programs on its own machine see it.

It needs root, `ip`, `nft`, OpenSSL, a C compiler with Mbed TLS 2, and micromamba for Python 3.13.
"""

import contextlib
import socket
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

import packets
from kit import manual
from kit.api import Http
from kit.programs import from_conda, output, run, running
from network import Network

pytestmark = [pytest.mark.interfaces, pytest.mark.long]

HTTPS, HTTP, PROXIED, BY_HAND = 9443, 9884, 8884, 8885
SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
HEADERS = {
    "none": b"",
    "version 1": b"PROXY TCP4 192.0.2.7 192.0.2.1 51000 9883\r\n",
    "without addresses": SIGNATURE + b"\x20\x00\x00\x00",
    # AWS adds a checksum and padding.
    "with fields": SIGNATURE + b"\x21\x11\x00\x54" + bytes([192, 0, 2, 7, 192, 0, 2, 1, 1, 1, 2, 2]) + b"\x03\x00\x04abcd\x04\x00\x3e" + bytes(62),
}
HANDSHAKE = """
import socket, ssl, sys
ca, host, port = sys.argv[1:]
context = ssl.create_default_context(cafile=ca)
assert context.verify_flags & ssl.VERIFY_X509_STRICT
context.wrap_socket(socket.create_connection((host, int(port)), 60), server_hostname=host)
"""
ISSUERS = pytest.mark.parametrize(("ca", "port"), [("ca.pem", HTTPS), ("own-ca.pem", BY_HAND)], ids=["magpie init", "the guide"])


@dataclass(frozen=True)
class Machine:
    host: str
    home: Path
    # Runs `magpie` on the machine.
    magpie: list[object]


@pytest.fixture(scope="module")
def machine(magpie: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with Network(1) as network:
        (host,), cluster = network.hosts, tmp_path_factory.mktemp("generated")
        run([magpie, "init", "--nodes", host, "--public-name", host, "--proxy-protocol", "--to", cluster])
        machine = Machine(host, cluster / host, ["ip", "netns", "exec", network.namespaces[0], magpie])
        recipe = manual.blocks("guides/tls.md", "sh", "Create a CA and certificates")[0]
        run(["sh", "-ec", f"{recipe}issue own serverAuth IP:{host},DNS:{host}"], cwd=machine.home)
        file = machine.home / "magpie.toml"
        settings = file.read_text().replace("/etc/magpie", ".").replace("/var/lib/magpie", "data").replace("127.0.0.1:9883", f"{host}:{HTTP}")
        file.write_text(f'{settings}[listeners.own]\nlisten = "{host}:{BY_HAND}"\ntransport = "tls"\ntls_cert = "own.pem"\ntls_key = "own.key"\n')
        with running([*machine.magpie, "start", "--config", file], cluster / "node.log", cwd=machine.home) as node:
            node.wait_until("the node is ready", lambda: Http(host, HTTP).request("GET", "/readyz").status == 200)
            yield machine


@ISSUERS
def test_python_3_13_accepts_the_certificate(machine: Machine, ca: str, port: int) -> None:
    run([from_conda("python313", "python=3.13") / "bin/python", "-c", HANDSHAKE, machine.home / ca, machine.host, port])


@ISSUERS
def test_mbed_tls_2_accepts_the_certificate_for_an_ip_address(machine: Machine, ca: str, port: int, tmp_path: Path) -> None:
    run(["gcc", Path(__file__).with_name("mbed_client.c"), "-lmbedtls", "-lmbedx509", "-lmbedcrypto", "-o", tmp_path / "client"])
    run([tmp_path / "client", machine.home / ca, machine.host, port])


@pytest.mark.parametrize("port", [HTTP, HTTPS])
@pytest.mark.parametrize("header", HEADERS)
def test_an_http_listener_skips_a_proxy_header_and_does_not_believe_it(machine: Machine, header: str, port: int) -> None:
    token = (machine.home / "api-token").read_text().strip()
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection((machine.host, port), 60))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in HEADERS[header]:
            connection.sendall(bytes([byte]))
        if port == HTTPS:
            connection = stack.enter_context(ssl.create_default_context(cafile=machine.home / "ca.pem").wrap_socket(connection, server_hostname=machine.host))
        whoami = f"GET /api/v1/whoami HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {token}\r\nConnection: close\r\n\r\n"
        connection.sendall(f"GET /readyz HTTP/1.1\r\nHost: node\r\n\r\n{whoami}".encode())
        own_address = connection.getsockname()[0]
        responses = connection.makefile().read()
    assert responses.count("HTTP/1.1 200 OK") == 2 and own_address in responses and "192.0.2.7" not in responses, responses


def test_only_the_machines_own_programs_need_no_proxy_header(machine: Machine) -> None:
    ctl = [*machine.magpie, "ctl", "--http", f"{machine.host}:{HTTP}", "--token-file", machine.home / "api-token"]
    run([*ctl, "user", "add", "anna"], stdin="secret")
    run([*machine.magpie, "pub", "-u", "anna", "-P", "secret", "-t", "hello", "-m", "hi", "-q", "1", "-r"])
    assert output([*machine.magpie, "sub", "-u", "anna", "-P", "secret", "-t", "hello", "-C", "1"]) == "hi\n"
    assert "refuses the connection" in run([*machine.magpie, "pub", "-t", "hello", "-m", "anonymous"], code=None).stderr
    run([*machine.magpie, "pub", "-h", machine.host, "-p", PROXIED, "--cafile", machine.home / "ca.pem", "-u", "anna", "-P", "secret", "-t", "a", "-n"], code=1)

    # A proxy on the same machine can still report a client's address.
    run([*ctl, "ban", "add", "address:192.0.2.7"])
    for address, connack in [("192.0.2.7", b""), ("192.0.2.8", b"\x20\x02\x00\x00")]:
        sent = HEADERS["version 1"].replace(b"192.0.2.7", address.encode()) + packets.connect("proxied", 4, username="anna", password="secret")
        local = f"import socket; s = socket.create_connection(('127.0.0.1', 1883), 60); s.sendall({sent!r})\ntry: print(s.recv(4))\nexcept ConnectionError: print(b'')"
        assert output([*machine.magpie[:-1], "python3", "-c", local]) == f"{connack!r}\n"
