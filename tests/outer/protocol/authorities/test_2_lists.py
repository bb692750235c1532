import random
import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest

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
