"""Devices whose TLS the nodes refuse: the log names the cause, the manual's HAProxy recipe accepts them, and no handshake floods the log.

It needs HAProxy and OpenSSL.
"""

import contextlib
import random
import re
import shutil
import socket
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

import packets
from kit import manual, programs
from kit.cluster import CALM, Cluster, free_ports
from kit.haproxy import VANISHED_NODES, reloadable
from report import wait_until

pytestmark = pytest.mark.default

RECIPE = "Accept old devices through HAProxy"
LINK = "docs/guides/tls.md#" + RECIPE.lower().replace(" ", "-")
LEAF = "basicConstraints=CA:FALSE\nextendedKeyUsage=clientAuth\n"
ODDITIES = 600


@dataclass(frozen=True)
class Device:
    name: str
    # The words with which the log names the cause.
    cause: str
    # Or `rsa:BITS`.
    curve: str = "prime256v1"
    digest: str = "sha256"
    extensions: str = LEAF
    ca: str = "ca"
    # With these, the device has only TLS 1.2.
    ciphers: str = ""
    # The part of the subject before the device's own name.
    parent: str = ""


DEVICES = [
    Device("version-1", "X.509 version 1", extensions=""),
    Device("marked-as-ca", "CA:TRUE", extensions="basicConstraints=CA:TRUE\n"),
    Device("sha-224", "signed with an unsupported algorithm", digest="sha224"),
    Device("cbc", "CBC ciphers", ciphers="ECDHE-ECDSA-AES128-SHA256:ECDHE-ECDSA-AES128-SHA"),
]
TLS_1_2 = "ECDHE+AESGCM"
# The nodes accept these themselves. In TLS 1.2, a device may sign with any digest that the node offers, whatever its curve.
SUPPORTED = [
    *(Device(f"{curve}-{version}", "", curve, ciphers=ciphers) for curve in ("prime256v1", "secp384r1", "secp521r1") for version, ciphers in (("12", TLS_1_2), ("13", ""))),
    Device("p-521-ca", "", ca="ca-521"),
    Device("rsa-2047-12", "", "rsa:2047", ciphers=TLS_1_2),
    Device("rsa-2047-13", "", "rsa:2047"),
    Device("rsa-2047-ca", "", ca="ca-2047"),
    Device("sha-512", "", digest="sha512"),
]
STRANGER = Device("stranger", "", ca="other-ca")
IN_A_DIRECTORY = Device("meter-17", "", parent="/CN=Computers")
# All certificates of a CA have different serial numbers, but those of two CAs may be equal.
STOLEN, SAME_SERIAL = Device("stolen", ""), Device("same-serial", "", ca="ca-521")


@dataclass(frozen=True)
class Site:
    cluster: Cluster
    direct_port: int
    proxy_port: int
    haproxy: programs.Program

    def log(self) -> str:
        return self.cluster.nodes[0].log.read_text()

    def connect(self, device: Device, port: int) -> packets.Raw:
        """Returns an accepted MQTT connection."""
        home = self.cluster.home
        context = ssl.create_default_context(cafile=home / "ca.pem")
        context.load_cert_chain(home / f"{device.name}.pem", home / f"{device.name}.key")
        if device.ciphers:
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            context.set_ciphers(device.ciphers)
        raw = packets.Raw(port)
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(raw.close)
            raw.socket = context.wrap_socket(raw.socket, server_hostname="localhost")
            raw.send(packets.connect(device.name))
            assert raw.expect(packets.CONNACK)[1] == 0
            on_failure.pop_all()
        return raw


def issue_certificates(home: Path) -> None:
    def request(name: str, curve: str, *arguments: str, parent: str = "") -> None:
        kind = (curve,) if curve.startswith("rsa:") else ("ec", "-pkeyopt", f"ec_paramgen_curve:{curve}")
        key = ("-newkey", *kind, "-nodes", "-keyout", f"{name}.key")
        programs.run(["openssl", "req", *key, "-subj", f"{parent}/CN={name}", *arguments], cwd=home)

    request("ca-521", "secp521r1", "-x509", "-out", "ca-521.pem")
    request("ca-2047", "rsa:2047", "-x509", "-out", "ca-2047.pem")
    request("other-ca", "prime256v1", "-x509", "-out", "other-ca.pem")
    (home / "devices-ca.pem").write_text("".join((home / f"{it}.pem").read_text() for it in ("ca", "ca-521", "ca-2047")))
    (home / "server-with-key.pem").write_text((home / "server.pem").read_text() + (home / "server.key").read_text())
    for device in [*DEVICES, *SUPPORTED, STRANGER, IN_A_DIRECTORY, STOLEN, SAME_SERIAL]:
        request(device.name, device.curve, "-new", "-out", "device.csr", parent=device.parent)
        (home / "extensions").write_text(device.extensions)
        signer = ("-CA", f"{device.ca}.pem", "-CAkey", f"{device.ca}.key", f"-{device.digest}")
        extensions = ("-extfile", "extensions") if device.extensions else ()
        serial = ("-set_serial", "0x8a1") if device in (STOLEN, SAME_SERIAL) else ()
        programs.run(["openssl", "x509", "-req", "-in", "device.csr", *signer, *serial, *extensions, "-out", f"{device.name}.pem"], cwd=home)


@pytest.fixture(scope="module")
def site(magpie: Path) -> Iterator[Site]:
    """Only the addresses and the directory differ from the manual."""
    cluster = Cluster(magpie, 1, CALM)
    home, node = cluster.home, cluster.nodes[0]
    [direct] = cluster.listen("tls")
    issue_certificates(home)
    proxy_port = free_ports(2)
    behind = f"127.0.0.1:{proxy_port + 1}"
    [settings] = manual.blocks("guides/tls.md", "toml", RECIPE)
    (home / "magpie.toml").write_text(settings.replace("0.0.0.0:1884", behind).replace("10.0.0.5", "127.0.0.1"))
    node.arguments += ["--config", str(home / "magpie.toml")]
    cluster.configure({"tls_client_ca": home / "devices-ca.pem", "auth.certificate_name": "cn"})
    https_port = free_ports(1)
    cluster.configure({"https_listen": f"127.0.0.1:{https_port}"})
    shutil.copy(VANISHED_NODES, home)
    (home / "revoked.list").touch()
    [recipe] = manual.blocks("guides/tls.md", "text", RECIPE)
    recipe = re.sub(r".*server node[23] .*\n", "", recipe).replace("/etc/haproxy", str(home))
    recipe = recipe.replace("bind :8883", f"bind 127.0.0.1:{proxy_port}").replace("node1:1884", behind)
    (home / "haproxy.cfg").write_text(recipe.replace("node1:9443", f"127.0.0.1:{https_port}"))
    with cluster, reloadable(home / "haproxy.cfg", proxy_port) as haproxy:
        yield Site(cluster, int(direct), proxy_port, haproxy)


@pytest.mark.parametrize("device", SUPPORTED, ids=lambda it: it.name)
def test_a_node_accepts_the_device(site: Site, device: Device) -> None:
    site.connect(device, site.direct_port).close()


def test_an_unusable_key_of_the_server_is_explained(site: Site, magpie: Path) -> None:
    flags = "--mqtts-listen 127.0.0.1:8883 --tls-cert rsa-2047-13.pem --tls-key rsa-2047-13.key"
    done = programs.run([magpie, "check-config", *flags.split()], code=None, cwd=site.cluster.home)
    assert done.returncode != 0 and "Use RSA with 2048 to 8192 bits" in done.stdout + done.stderr


@pytest.mark.parametrize("curve", ["prime256v1", "secp384r1", "secp521r1"])
@pytest.mark.parametrize("digest", ["SHA256", "SHA384", "SHA512"])
def test_a_device_with_tls_12_may_sign_with_any_digest(site: Site, curve: str, digest: str) -> None:
    files = f"-CAfile ca.pem -cert {curve}-12.pem -key {curve}-12.key"
    command = f"openssl s_client -connect 127.0.0.1:{site.direct_port} -tls1_2 -client_sigalgs ECDSA+{digest} {files}"
    programs.run(command.split(), cwd=site.cluster.home)


@pytest.mark.parametrize("device", DEVICES, ids=lambda it: it.name)
def test_the_log_names_the_cause_and_the_recipe(site: Site, device: Device) -> None:
    with pytest.raises((ssl.SSLError, packets.Closed)):
        site.connect(device, site.direct_port)
    wait_until(f"the log has {device.cause}", 20, lambda: re.search(f"{device.cause}.*{LINK}", site.log()))


@pytest.mark.parametrize("device", DEVICES, ids=lambda it: it.name)
def test_the_recipe_accepts_the_device_under_its_name(site: Site, device: Device) -> None:
    with contextlib.closing(site.connect(device, site.proxy_port)):
        client = site.cluster.nodes[0].api.get(f"/clients/{device.name}")
    assert (client["user"], client["authenticated_by"]) == (device.name, "certificate")


@pytest.mark.parametrize("device", [STRANGER, IN_A_DIRECTORY], ids=["another CA", "two Common Names"])
def test_the_recipe_refuses_a_certificate(site: Site, device: Device) -> None:
    with pytest.raises((ssl.SSLError, packets.Closed)):
        site.connect(device, site.proxy_port)


@pytest.mark.long
def test_an_outdated_list_disconnects_the_revoked_device_and_locks_out_no_other(site: Site) -> None:
    home = site.cluster.home
    [script] = manual.blocks("guides/tls.md", "bash", RECIPE)
    script = script.replace("/etc/haproxy", str(home)).replace("systemctl reload haproxy", f"kill -USR2 {site.haproxy.process.pid}; echo reloaded")
    (home / "index").touch()
    (home / "ca.cnf").write_text("[ca]\ndefault_ca = own\n[own]\ndatabase = index\ndefault_md = sha256\n")

    def load_list(ca: str, code: int = 0) -> str:
        dates = "-crl_lastupdate 20200101000000Z -crl_nextupdate 20200201000000Z"
        programs.run(f"openssl ca -config ca.cnf -cert {ca}.pem -keyfile {ca}.key -gencrl {dates} -out devices.crl".split(), cwd=home)
        done = programs.run(["bash", "-c", script], code=code)
        return done.stdout + done.stderr

    with contextlib.closing(site.connect(STOLEN, site.proxy_port)) as thief:
        assert load_list("ca") == "", "a list without new revocations disconnects all devices"
        programs.run(["openssl", "ca", "-config", "ca.cnf", "-cert", "ca.pem", "-keyfile", "ca.key", "-revoke", "stolen.pem"], cwd=home)
        assert load_list("ca") == "reloaded\n"
        # The Keep Alive would close the connection only after 90 s.
        with pytest.raises(packets.Closed):
            thief.take(60)
    assert "signed by a CA in devices-ca.pem" in load_list("other-ca", code=1)
    load_list("ca")
    programs.run(["sh", "-ec", "openssl crl -in devices.crl -outform DER -out one.der; cat one.der one.der >two.crl"], cwd=home)
    assert "two.crl must be a single list" in programs.run(["bash", "-c", script], code=1).stderr
    namesake = 'openssl req -x509 -newkey ed25519 -nodes -keyout namesake.key -subj "$(openssl x509 -in ca.pem -noout -subject -nameopt compat | cut -d= -f2-)"'
    programs.run(["sh", "-ec", f"mv one.der two.crl; {namesake} | cat - devices-ca.pem >both.new; mv both.new devices-ca.pem"], cwd=home)
    programs.run(["bash", "-c", script.replace("cmp -s revoked.new", "exit; cmp -s revoked.new")])
    with pytest.raises((ssl.SSLError, packets.Closed)):
        site.connect(STOLEN, site.proxy_port)
    for device in [*DEVICES, SAME_SERIAL]:
        site.connect(device, site.proxy_port).close()


def client_hello(name: bytes, version: ssl.TLSVersion) -> bytes:
    """OpenSSL sends no odd server name, so `name` replaces a valid one of the same length."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.maximum_version = version
    written = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), written, server_hostname="x" * len(name)).do_handshake()
    return written.read().replace(b"x" * len(name), name)


def odd_handshake(chance: random.Random) -> bytes:
    """A ClientHello with any server name and some changed bytes, between records of any type."""
    def records() -> bytes:
        alert = b"\x15\x03\x03\x00\x02" + bytes((chance.choice((1, 2)), chance.randrange(256)))
        body = bytes((chance.randrange(26), 0, 0, 4)) + chance.randbytes(4)
        other = bytes((chance.randrange(20, 25), 3, 3, 0, len(body))) + body
        return chance.choice((b"", b"", b"", alert, other))

    name = chance.choice((b"localhost", b"192.0.2.1", b"2001:db8::1", b"broker:8883", chance.randbytes(12)))
    hello = bytearray(client_hello(name, chance.choice((ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3))))
    for _ in range(chance.choice((0, 0, 1, 3))):
        hello[chance.randrange(len(hello))] = chance.randrange(256)
    return records() + hello + records()


def test_no_oddity_of_a_handshake_floods_the_log(site: Site, seed: int) -> None:
    chance = random.Random(seed)
    before = len(site.log())
    for _ in range(ODDITIES):
        with socket.create_connection(("127.0.0.1", site.direct_port), 20) as connection, contextlib.suppress(OSError):
            connection.sendall(odd_handshake(chance))
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(65_536):
                pass
    wait_until("a refusal is logged", 20, lambda: "the TLS handshake failed" in site.log())
    lines = site.log()[before:].splitlines()
    assert [line for line in lines if "rustls" in line] == []
    assert len(lines) < ODDITIES / 10, "\n".join(lines)
