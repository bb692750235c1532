import random
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from . import pki
from .conftest import Site

pytestmark = pytest.mark.default


def openssl_admits(home: Path) -> bool:
    command = "openssl verify -crl_check_all -extended_crl -use_deltas -CAfile roots.pem -untrusted all.pem -CRLfile node1-lists.pem meter.pem"
    verified = subprocess.run(command.split(), cwd=home, capture_output=True, text=True, check=False)
    errors = {line.partition(": ")[2] for line in verified.stderr.splitlines() if " depth lookup: " in line}
    assert errors <= {"certificate revoked"} and bool(errors) == bool(verified.returncode), verified.stderr
    return not errors


def test_lists_revoke_what_openssl_says(site: Site, seed: int, long: bool) -> None:
    home, verdicts = site.cluster.home, Counter()
    for case in range(150 if long else 4):
        # The default tier runs fixed cases.
        rng = random.Random(f"{seed if long else 0}-{case}")
        cas, devices = pki.hierarchy(rng)
        lists = [it for ca in cas for it in pki.lists(rng, ca)]
        rng.shuffle(lists)
        (home / "roots.pem").write_bytes(b"".join(it.pem for it in cas if not it.issuer))
        (home / "all.pem").write_bytes(b"".join(it.pem for it in cas))
        trusted = []
        for ca in cas:
            trusted += [ca] if not ca.issuer or (ca.issuer in trusted and rng.random() < 0.5) else []
        rng.shuffle(trusted)
        site.install(b"".join(it.pem for it in trusted), b"".join(lists), nodes=1)
        site.cluster.nodes[0].ctl("reload")
        for device in devices:
            presented = device.intermediates() if device.issuer not in trusted or rng.random() < 0.5 else []
            (home / "meter.pem").write_bytes(b"".join(it.pem for it in [device, *presented]))
            (home / "meter.key").write_bytes(device.key_pem())
            expected = openssl_admits(home)
            assert site.admits("meter") == expected, f"case {case}, {device.text}"
            verdicts[expected] += 1
    assert verdicts[True] and verdicts[False]
    print(verdicts)
