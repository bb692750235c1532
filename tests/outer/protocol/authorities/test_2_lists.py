import random
import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest

import packets
from kit.mqtt.blocking import Client
from kit.programs import run

from . import pki
from .conftest import Site

pytestmark = pytest.mark.default


def openssl_admits(home: Path, device: pki.Holder) -> bool:
    """OpenSSL checks either the device's own list, or all of them. With all, it also looks a root up in its own list, which is ignored here."""
    has_lists = device.issuer and device.issuer.is_ca
    command = f"openssl verify {'-crl_check_all' if has_lists else ''} -extended_crl -use_deltas -CAfile roots.pem -untrusted all.pem -CRLfile node1-lists.pem"
    verified = subprocess.run([*command.split(), "meter.pem"], cwd=home, capture_output=True, text=True, check=False)
    errors = set(re.findall(r" at (\d+) depth lookup: (.*)", verified.stderr))
    assert {it for _, it in errors} <= {"certificate revoked" if has_lists else "invalid CA certificate"}, verified.stderr
    assert bool(errors) == bool(verified.returncode), verified.stderr
    return errors <= {(str(len(device.intermediates()) + 1), "certificate revoked")}


def test_lists_revoke_what_openssl_says(site: Site, seed: int, long: bool) -> None:
    home, verdicts = site.cluster.home, Counter()
    for case in range(150 if long else 4):
        # The default tier runs fixed cases.
        rng = random.Random(f"{seed if long else 0}-{case}")
        cas, devices = pki.hierarchy(rng)
        lists = [it for ca in cas for it in pki.lists(rng, ca)]
        rng.shuffle(lists)
        pinned, forged = pki.pinned(rng)
        (home / "roots.pem").write_bytes(b"".join(it.pem for it in [*cas, pinned] if not it.issuer))
        (home / "all.pem").write_bytes(b"".join(it.pem for it in cas))
        trusted = [pinned]
        for ca in cas:
            trusted += [ca] if not ca.issuer or (ca.issuer in trusted and rng.random() < 0.5) else []
        rng.shuffle(trusted)
        site.install(b"".join(it.pem for it in trusted), b"".join(lists), nodes=1)
        site.cluster.nodes[0].ctl("reload")
        for device in [*devices, pinned, forged]:
            presented = device.intermediates() if device.issuer not in trusted or rng.random() < 0.5 else []
            (home / "meter.pem").write_bytes(b"".join(it.pem for it in [device, *presented]))
            (home / "meter.key").write_bytes(device.key_pem())
            expected = openssl_admits(home, device)
            assert site.admits("meter") == expected, f"case {case}, {device.text}"
            verdicts[expected] += 1
    assert verdicts[True] and verdicts[False]
    print(verdicts)


def test_a_revocation_ends_a_delayed_will(site: Site) -> None:
    home, nodes = site.cluster.home, site.cluster.nodes
    root = pki.Holder("Root CA", None, 1, is_ca=True)
    stolen, honest = (pki.Holder(name, root, serial, is_ca=False) for serial, name in enumerate(["stolen", "honest"], 2))

    def revoke(device: pki.Holder) -> None:
        site.install(root.pem, pki.revoking(device))
        # The leader of the session's partition checks the will, with its own lists.
        nodes[0].ctl("reload", "--all-nodes")

    revoke(pki.Holder("retired", root, 4, is_ca=False))
    for device in (stolen, honest):
        (home / f"{device.text}.pem").write_bytes(device.pem)
        (home / f"{device.text}.key").write_bytes(device.key_pem())
        will = {"will": ("wills", device.text.encode(), 1, False), "will_properties": b"\x18" + (86_400).to_bytes(4)}
        site.connect(device.text, properties=packets.session_expiry(86_400), **will).close()
    revoke(stolen)
    listener = Client(nodes[0].mqtt, "listener")
    listener.subscribe("wills", qos=1)
    # A will is due when its session ends.
    for device in (stolen, honest):
        nodes[0].ctl("sessions", "delete", device.text)
    assert listener.receive(packets.PUBLISH).payload == b"honest"


def test_a_reload_names_a_certificate_that_is_no_ca(site: Site) -> None:
    pinned, _ = pki.pinned(random.Random(0))
    root = pki.Holder("Root CA", None, 1, is_ca=True)
    site.install(root.pem + pinned.pem, pki.revoking(root))
    node = site.cluster.nodes[0]
    for done in (node.ctl("reload"), run([node.magpie, "check-config", *node.arguments[2:]], variables=node.defaults)):
        assert "CN=pinned" in done.stderr and "Root CA" not in done.stderr
