"""Previews, confirmations and refusals of `magpie ctl`, on a terminal and in scripts."""

import json
import os
import pty
import subprocess
from concurrent.futures import ThreadPoolExecutor

from load import Load

from nodes import http
from report import check, wait_until
from wire_client import SUBACK, Lost, Wire

QUESTION = "[y/N]"


def ctl(node, line, code=0, answer=None):
    """Runs `magpie ctl`, checks its exit code, and returns its output. With an `answer`, it runs on a terminal where that is typed."""
    command = [node.arguments[0], "ctl", "--http", f"{node.host}:{node.http}", *line.split()]
    options = {"env": {"MAGPIE_API_TOKEN": node.token}, "timeout": 90}
    if answer is None:
        done = subprocess.run(command, input="password\n", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False, **options)
        text = done.stdout
    else:
        ours, theirs = pty.openpty()
        os.write(ours, f"{answer}\n".encode())
        done = subprocess.run(command, stdin=theirs, stdout=theirs, stderr=theirs, check=False, **options)
        os.write(theirs, b"\0")
        text = ""
        while not text.endswith("\0"):
            text += os.read(ours, 65536).decode()
        os.close(ours)
        os.close(theirs)
    check(done.returncode == code, f"ctl {line} exits with {done.returncode}: {text}")
    return text


def says(text, *parts):
    check(all(part in text for part in parts), f"{parts} are not all in: {text}")


def api(node, method, path):
    return http(node.http, f"/api/v1{path}", method, token=node.token, seconds=30)


def is_connected(wire):
    try:
        wire.subscribe("probe")
        return bool(wire.expect(SUBACK))
    except Lost:
        return False


def bans(cluster):
    node = cluster.nodes[0]
    wires = [Wire(each, f"on-{each.name}", clean=True) for each in cluster.nodes]
    typo = "ban add network:127.0.0.1/2"
    says(ctl(node, typo, 1, answer="n"), "network:64.0.0.0/2", "3 of 3 connected clients", "on-node3", QUESTION, "nothing was changed")
    check(json.loads(ctl(node, f"{typo} --dry-run --json"))["losing"] == 3, "the dry run does not count all nodes")
    says(ctl(node, "ban add network:192.0.2.1/2", 1, answer=""), "None of 3", QUESTION)
    check(json.loads(ctl(node, "ban list --json"))["bans"] == [] and all(map(is_connected, wires)), "a declined ban is in force")
    check(QUESTION not in ctl(node, "ban add client:absent", answer="n"), "a harmless ban asks")
    says(ctl(node, "ban add client:on-node1", answer="y"), "1 of 3", QUESTION, "is banned")
    check(QUESTION not in ctl(node, "ban add client:on-node2 --yes", answer="n"), "--yes asks")
    added = json.loads(ctl(node, "ban add client:on-node3 --json"))
    check(added == {"target": "client:on-node3", "reason": "", "until_ms": None}, f"a script gets {added}")
    wait_until("banned clients are disconnected", 30, lambda: not any(map(is_connected, wires)))


def users(cluster):
    node, other = cluster.nodes[:2]
    ctl(node, "user add ann")
    wait_until("the user is replicated", 30, lambda: api(other, "GET", "/users/ann")[0] == 200)
    command = [node.arguments[0], "sub", "-p", str(other.mqtt), "-i", "phone", "-u", "ann", "-P", "password", "-t", "a"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as phone:
        try:
            wait_until("the client is connected", 30, lambda: api(other, "GET", "/clients/phone")[0] == 200)
            says(ctl(node, "user remove ann --dry-run"), "1 of 1 connected clients", "phone", "node2")
            says(ctl(node, "user remove ann", 1, answer="n"), "phone", QUESTION)
            check(json.loads(ctl(node, "user remove ann --json")) == {"removed": "ann"}, "a script gets other output")
            says(ctl(node, "user remove ann", 1), 'there is no user "ann"')
            says(ctl(node, "user remove ann --dry-run", 1), "no such user")
        finally:
            phone.kill()


def draining(node):
    return [member["name"] for member in node.status()["members"] if member["draining"] and member["state"] == "up"]


def drain_and_undrain(cluster):
    one, two, three = cluster.nodes
    wire = Wire(one, "drained", clean=True)
    says(ctl(one, "drain", 1, answer="n"), "node1 disconnects 1 clients", "2 other nodes", QUESTION)
    ctl(one, "drain --dry-run")
    check(is_connected(wire) and one.is_ready(), "a declined drain has begun")
    for _ in range(2):
        check(json.loads(ctl(one, "drain --json")) == {"drained": "node1"}, "a script gets other output")
    check(not is_connected(wire), "the client is still connected")
    wait_until("all nodes show the drain", 30, lambda: all(draining(node) == ["node1"] for node in cluster.nodes))
    says(next(row for row in ctl(two, "nodes").splitlines() if row.startswith("node1")), "draining")
    says(ctl(three, "status"), "2 nodes up, 1 draining")
    for line in ("drain", "drain --yes", "drain --dry-run"):
        says(ctl(two, line, 1), "node1 is draining", "--force")
    check(api(two, "POST", "/drain")[0] == api(three, "POST", "/drain?node=node2")[0] == 409 and two.is_ready(), "the API drains a second node")
    ctl(two, "drain --force")
    check(api(three, "DELETE", "/drain?node=node2")[0] == 202, "a node cannot be undrained through another")
    check(json.loads(ctl(one, "undrain --json")) == {"undrained": "node1"} and one.is_ready(), "undrain returns before the node is ready")
    cluster.wait_ready()
    wait_until("leaderships return", 60, lambda: any(group["leading"] for group in one.status()["groups"]) and draining(three) == [])
    with Load(cluster.nodes) as load:
        pass
    return load.summary()


def racing_drains(cluster):
    with ThreadPoolExecutor(3) as pool:
        for _ in range(5):
            codes = sorted(pool.map(lambda node: api(node, "POST", "/drain")[0], cluster.nodes))
            wait_until("all nodes show a drain", 30, lambda: all(map(draining, cluster.nodes)))
            for node in cluster.nodes:
                ctl(node, "undrain")
            check(codes == [202, 409, 409], f"three simultaneous drains are answered with {codes}")
            wait_until("no node shows a drain", 30, lambda: not any(map(draining, cluster.nodes)))


def history_and_sinks(cluster):
    node, other = cluster.nodes[:2]
    for harmless in ("--for 1d", "--for 90d --bytes 50GiB"):
        check(QUESTION not in ctl(node, f"history set chat/# {harmless}", answer="n"), f"{harmless} asks")
    ctl(node, "sink add archive --filter chat/# --url http://127.0.0.1:1/ --no-probe")
    for lower in ("--for 3m", "--for 90d --bytes 1GiB"):
        says(ctl(other, f"history set chat/# {lower}", 1, answer="n"), "for 90d, up to 50.0 GiB", QUESTION)
    says(ctl(other, "history remove chat/#", 1, answer="n"), "permanently deletes", QUESTION)
    says(ctl(other, "sink remove archive", 1, answer="n"), "0 undelivered messages", QUESTION)
    says(ctl(node, "history list"), "90d  50.0 GiB")
    says(ctl(node, "history remove chat/#", answer="y"), QUESTION, "is removed")
    check(QUESTION not in ctl(node, "sink remove archive --yes", answer="n"), "--yes asks")


def node_down(cluster):
    one, two, three = cluster.nodes
    three.kill()
    says(ctl(one, "drain", 1), "node3 is down")
    # SIGTERM is not refused: this checks the exit code.
    two.stop()


CASES = {
    "a ban shows its effect and asks": bans,
    "removing a user shows its effect and asks": users,
    "deleting history or a sink asks": history_and_sinks,
    "a second drain is refused, and a drain can be undone": drain_and_undrain,
    "one of several simultaneous drains succeeds": racing_drains,
    "a node that is down blocks a drain, but not SIGTERM": node_down,
}
