"""Outages of S3 during an upload, and an operator's ordinary mistakes."""

import json
import os
import signal
import subprocess
import threading

from rig import Operator, call, keep_history, send
from s3 import BUCKET, S3

from report import check, wait_until

MIB = 1 << 20


def outages(operator: Operator, s3: S3) -> None:
    place = f"s3://{BUCKET}/outages"
    with operator.cluster(1) as cluster:
        keep_history(node := cluster.nodes[0])
        for number in range(40):
            send(node, f"chat/{number}", os.urandom(MIB // 4).hex())
        s3.budget = 10 * MIB

        def return_later() -> None:
            wait_until("the outage begins", 60, lambda: s3.budget <= 0)
            threading.Timer(2, lambda: setattr(s3, "budget", float("inf"))).start()

        threading.Thread(target=return_later, daemon=True).start()
        first = operator.backup(node, place)
        check(first["bytes"] > 16 * MIB, f"the backup has fewer than three parts: {first}")
        for number in (signal.SIGTERM, signal.SIGKILL):
            s3.budget = 10 * MIB
            command = [operator.magpie, "ctl", "--http", f"127.0.0.1:{node.http}", "backup", place]
            with subprocess.Popen(command, env=operator.environment | {"MAGPIE_API_TOKEN": node.token}, stderr=subprocess.DEVNULL) as job:
                try:
                    wait_until("the outage begins", 60, lambda: s3.budget <= 0)
                finally:
                    job.send_signal(number)
            check(job.returncode != 0, "the backup has succeeded")
        s3.budget = float("inf")
        check(s3.names("outages") == [first["name"], f"{first['name']}.json"], f"left: {s3.names('outages')}")
        check(json.loads(operator.run("inspect", "--json", first["file"]).stdout)["history_messages"] == 40, "the backup is incomplete")


def mistakes(operator: Operator, _: S3) -> None:
    place, private = f"s3://{BUCKET}/mistakes", operator.identity.read_text().splitlines()[-1]
    with operator.cluster(1) as cluster:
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
            ([place, "--encrypt-to", operator.identity], {}, "not a public key"),
            ([operator.home / "file", "--incremental"], {}, "is not a directory"),
        ]:
            said = operator.ctl(node, "backup", *arguments, code=1, **variables).stderr
            check(expected in said and private not in said, f"{arguments}: {said}")
        # A secret that was read from a file.
        secret = operator.environment["AWS_SECRET_ACCESS_KEY"] + "\n"
        file = operator.backup(node, place, "--encrypt-to", operator.recipient, AWS_SECRET_ACCESS_KEY=secret)["file"]
        other, _recipient = operator.new_key("other")
        for arguments, expected in [
            ([place], "with --identity"),
            ([place, "--identity", other], "other keys"),
            ([place, "--identity", private], "not the key itself"),
            ([place, "--at", "2020-01-01"], "the oldest is of"),
            ([file, "--at", "2020-01-01"], "single file"),
            ([f"{place}/typo"], "has no backups"),
        ]:
            said = operator.run("inspect", *arguments, code=1).stderr
            check(expected in said and private not in said, f"{arguments}: {said}")
        (operator.home / "notepad").write_bytes(operator.identity.read_text().replace("\n", "\r\n").encode("utf-8-sig"))
        operator.run("inspect", file, "--identity", other, "--identity", operator.home / "notepad")
        call(node, "POST", "/backup", {"base": {"name": "x", "cluster_id": "7", "indexes": [], "full_indexes": []}}, 400)


CASES = {
    "an upload survives an outage, and one that is ended leaves nothing": outages,
    "mistakes with addresses, credentials and keys are named, and no private key is printed": mistakes,
}
