"""Outages of S3 during an upload, and an operator's ordinary mistakes."""

import json
import os
import signal
import subprocess
import threading

import pytest

from kit.programs import run
from report import wait_until
from storage.backups.s3 import BUCKET, SECRET
from storage.backups.taking import backup, new_key

pytestmark = pytest.mark.default

MIB = 1 << 20


@pytest.mark.long
def test_an_upload_survives_an_outage_and_one_that_is_ended_leaves_nothing(magpie, new_cluster, s3):
    place = f"s3://{BUCKET}/outages"
    with new_cluster(1) as cluster:
        node = cluster.nodes[0]
        node.api.keep_history()
        for number in range(40):
            node.api.publish(f"chat/{number}", os.urandom(MIB // 4).hex())
        s3.budget = 10 * MIB

        def return_later() -> None:
            wait_until("the outage begins", 60, lambda: s3.budget <= 0)
            threading.Timer(2, lambda: setattr(s3, "budget", float("inf"))).start()

        threading.Thread(target=return_later, daemon=True).start()
        first = backup(node, place)
        assert first["bytes"] > 16 * MIB, f"the backup has fewer than three parts: {first}"
        for number in (signal.SIGTERM, signal.SIGKILL):
            s3.budget = 10 * MIB
            command = [magpie, "ctl", "backup", place]
            with subprocess.Popen(command, env=os.environ | node.ctl_variables, stderr=subprocess.DEVNULL) as job:
                try:
                    wait_until("the outage begins", 60, lambda: s3.budget <= 0)
                finally:
                    job.send_signal(number)
            assert job.returncode != 0, "the backup has succeeded"
        s3.budget = float("inf")
        assert s3.names("outages") == [first["name"], f"{first['name']}.json"], f"left: {s3.names('outages')}"
        assert json.loads(run([magpie, "inspect", "--json", first["file"]]).stdout)["history_messages"] == 40, "the backup is incomplete"


@pytest.mark.long
def test_mistakes_with_addresses_credentials_and_keys_are_named_and_no_private_key_is_printed(magpie, new_cluster, key, tmp_path):
    place, private = f"s3://{BUCKET}/mistakes", key.identity.read_text().splitlines()[-1]
    with new_cluster(1) as cluster:
        node = cluster.nodes[0]
        for arguments, variables, expected in [
            (["s3://"], {}, "s3://BUCKET/PREFIX"),
            (["s3://127.0.0.1:9000/backups"], {}, "AWS_ENDPOINT_URL"),
            (["gs://backups"], {}, "gs:// is not supported"),
            (["s3://nowhere/x"], {}, "bucket"),
            ([place], {"AWS_SECRET_ACCESS_KEY": "wrong"}, "the credentials"),
            ([place], {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}, "set AWS_ACCESS_KEY_ID"),
            ([place], {"AWS_ALLOW_HTTP": ""}, "AWS_ALLOW_HTTP=true"),
            ([place, "--encrypt-to", private], {}, "this is a private key"),
            ([place, "--encrypt-to", key.identity], {}, "not a public key"),
            ([tmp_path / "file", "--incremental"], {}, "is not a directory"),
        ]:
            said = node.ctl("backup", *arguments, code=1, variables=variables).stderr
            assert expected in said and private not in said, f"{arguments}: {said}"
        # A secret that was read from a file.
        secret = SECRET + "\n"
        file = backup(node, place, "--encrypt-to", key.recipient, AWS_SECRET_ACCESS_KEY=secret)["file"]
        other = new_key(tmp_path / "other").identity
        for arguments, expected in [
            ([place], "with --identity"),
            ([place, "--identity", other], "other keys"),
            ([place, "--identity", private], "not the key itself"),
            ([place, "--at", "2020-01-01"], "the oldest is of"),
            ([file, "--at", "2020-01-01"], "single file"),
            ([f"{place}/typo"], "has no backups"),
        ]:
            said = run([magpie, "inspect", *arguments], code=1).stderr
            assert expected in said and private not in said, f"{arguments}: {said}"
        (tmp_path / "notepad").write_bytes(key.identity.read_text().replace("\n", "\r\n").encode("utf-8-sig"))
        run([magpie, "inspect", file, "--identity", other, "--identity", tmp_path / "notepad"])
        node.api.call("POST", "/backup", {"base": {"name": "x", "cluster_id": "7", "indexes": [], "full_indexes": []}}, 400)
