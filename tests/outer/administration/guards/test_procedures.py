"""Runs the manual's commands and settings for the cluster secret and for TLS between nodes."""

import secrets
import shutil
import signal
import socket
from pathlib import Path

import pytest

from administration.guards.files import etc, write_settings
from doors import make_certificate
from kit import manual
from kit.load import Load
from kit.programs import run
from report import wait_until

pytestmark = pytest.mark.release


def logs(node, text, action):
    """Runs `action`, and waits until the node logs `text` once more."""
    before = node.log.read_text().count(text)
    action()
    wait_until(f"{node.name} logs {text!r}", 30, lambda: node.log.read_text().count(text) > before)


def run_block(node, number):
    """Runs the first or the second block of commands on a node, and returns its exit code. The stand-in for `systemctl reload` waits for the reload."""
    commands = manual.blocks("guides/secrets.md", "sh", "Cluster secret")[number].replace("/etc/magpie", str(etc(node)))
    functions = f"""
        magpie() {{ '{node.magpie}' "$@"; }}
        reloads() {{ grep -c 'reloaded the cluster secret' '{node.log}'; }}
        systemctl() {{ before=$(reloads); kill -HUP {node.process.pid}; while [ "$(reloads)" = "$before" ]; do sleep 0.05; done; }}
    """
    return run(["sh", "-c", functions + commands], 90, code=None, variables=node.ctl_variables, cwd=etc(node)).returncode


def step(node, number, new=None):
    """Runs a block twice, as after an interruption."""
    if new:
        (etc(node) / "new-secret").write_text(new)
    for _ in range(2):
        assert run_block(node, number) == 0, f"step {number + 1} fails on {node.name}"
        assert secret_count(node) == 2 - number, f"{node.name} has {secret_count(node)} secrets"


def secret_count(node):
    return node.api.metric("magpie_cluster_secrets")


def connections(cluster):
    """The established connections to the cluster ports, as pairs of ports."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    pairs = {(int(row[1].split(":")[1], 16), int(row[2].split(":")[1], 16)) for row in rows if row[3] == "01"}
    return {pair for pair in pairs if pair[0] in [node.cluster for node in cluster.nodes]}


def restart(cluster, node, load):
    load.restarting.add(node)
    node.stop()
    node.start()
    cluster.wait_ready()
    wait_until("all nodes reachable", 60, lambda: all(member["reachable"] for member in node.status()["members"]))
    load.progress()
    load.restarting.remove(node)


def test_the_secret_is_rotated_under_load_without_closing_a_connection(cluster):
    new = f"{secrets.token_hex(16)}\n{secrets.token_hex(16)}\n"
    with Load(cluster.nodes) as load:
        # A connection that is still there after some traffic is a pooled one, not a passing query to a seed.
        before = connections(cluster)
        load.progress()
        before &= connections(cluster)
        first, *others = cluster.nodes
        # A slip: one node gets another secret, and the step is then repeated with the right one.
        step(first, 0, secrets.token_hex(16))
        for node in others:
            step(node, 0, new)
            load.progress()
        for node in cluster.nodes:
            assert run_block(node, 1) != 0 and secret_count(node) == 2, f"{node.name} removes the old secret although the new ones differ"
        step(first, 0, new)
        for node in cluster.nodes:
            step(node, 1)
            load.progress()
        run_block(first, 0)
        assert (etc(first) / "cluster-secret").read_text() == new, "the first step, repeated after the end, changes the secret"
        closed = before - connections(cluster)
        assert len(before) >= 6 and not closed, f"{len(closed)} of {len(before)} connections between nodes were closed"
        restart(cluster, cluster.nodes[0], load)
    print(load.summary())


def test_a_bad_secret_file_changes_nothing(cluster):
    node = cluster.nodes[1]
    first, second = etc(node) / "cluster-secret", etc(node) / "cluster-secret.old"
    good = first.read_bytes()
    with Load(cluster.nodes) as load:
        cases = ((b"\n", b"other", "is empty"), (b" \n", b"other", "is blank"), (None, b"other", "cannot be read"), (b"other", b"\xe9", "not UTF-8"))
        for content, second_content, reason in cases:
            first.unlink(missing_ok=True)
            if content:
                first.write_bytes(content)
            second.write_bytes(second_content)
            logs(node, reason, lambda: node.signal(signal.SIGHUP))
            load.progress()
            assert secret_count(node) == 1 and node.is_ready(), f"the secrets changed although a file {reason}"
        first.write_bytes(good)
        second.write_text("x")
        logs(node, "second_cluster_secret_file: the secret is too short", lambda: node.signal(signal.SIGHUP))
        step(node, 1)


def test_a_removed_secret_ends_established_streams(cluster):
    """The third node has only the old secret, which is also the first line of the new one."""
    *rotated, behind = cluster.nodes
    new = (etc(behind) / "cluster-secret").read_text().strip() + "\nand another line\n"
    for node in rotated:
        step(node, 0, new)
    for node in rotated:
        assert run_block(node, 1) != 0, "the check passes although a node lacks the new secret"
    for node in rotated:
        (etc(node) / "cluster-secret.old").unlink()
        logs(node, "reloaded the cluster secret", lambda node=node: node.signal(signal.SIGHUP))
    wait_until("the node with the old secret is not ready", 60, lambda: behind.readiness()[0] != 200)
    wait_until("the others have a quorum", 60, lambda: all(node.is_ready() for node in rotated))

    def logs_of(node):
        return {group["group"]: group["last_log"] for group in node.status()["groups"]}

    frozen = logs_of(behind)
    with Load(rotated):
        pass
    assert logs_of(behind) == frozen != logs_of(rotated[0]), "replication to the node with the old secret continues"
    (etc(behind) / "cluster-secret").write_text(new)
    behind.signal(signal.SIGHUP)
    cluster.wait_ready()


def speaks_plain_text(node):
    """Whether the cluster port answers an HTTP/2 preface with a SETTINGS frame."""
    with socket.create_connection((node.host, node.cluster), 30) as connection:
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        try:
            return connection.recv(9)[3:4] == b"\x04"
        except ConnectionResetError:
            return False


def test_tls_is_enabled_node_by_node_under_load(cluster):
    make_certificate(cluster.home)
    (cluster.home / "extensions").write_text("subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n")
    issue = "openssl x509 -req -in server.csr -CA ca.pem -CAkey ca.key -days 30 -extfile extensions -out server.pem"
    run(issue.split(), cwd=cluster.home)
    files, optional = manual.blocks("guides/tls.md", "toml", "Enable TLS between nodes")
    with Load(cluster.nodes) as load:
        for settings in ((files, optional), (files,)):
            for node in cluster.nodes:
                for source, target in (("ca.pem", "own-ca.pem"), ("server.pem", "node1.pem"), ("server.key", "node1.key")):
                    shutil.copy(cluster.home / source, etc(node) / target)
                write_settings(node, *settings)
                restart(cluster, node, load)
                assert speaks_plain_text(node) == (optional in settings), f"plain text on {node.name} with {settings}"
    assert "may connect without TLS" in cluster.nodes[0].log.read_text(), "no warning while TLS was optional"
    print(load.summary())
