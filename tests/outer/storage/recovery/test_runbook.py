"""Runs the commands of docs/guides/recovery.md as they are printed, one procedure after the other, on the same data.

The page's variables point to each node's own files, and `systemctl` starts or stops that node's process. Every block runs twice, as after an
interruption.
"""

import os
import re
import shutil

import pytest

from kit import programs
from kit.cluster import Cluster
from kit.manual import DOCS
from report import wait_until
from storage.inspection import wait_replicated
from storage.recovery.operating import PATIENCE_S, fetch, subscribe_offline, wait_caught_up

pytestmark = pytest.mark.release

PAGE = DOCS / "guides/recovery.md"


class Runbook:
    def __init__(self, magpie, backup):
        self.magpie, self.backup, self.cluster_id = magpie, backup, ""
        sections = (section.split("\n", 1) for section in PAGE.read_text().split("\n## ")[1:])
        self.blocks = {title: re.findall(r"```sh\n(.*?)```", text, re.DOTALL) for title, text in sections}
        self.start_blocks = self.blocks.pop("Start the new cluster")
        (variables,) = self.blocks.pop("Before you start")
        self.names = set(re.findall(r"^(\w+)=", variables, re.MULTILINE))

    def follow(self, title, nodes_by_role):
        """Runs each block of a section on the nodes that its first line names. After a restore, it starts the nodes with the new cluster id."""
        blocks = self.blocks.pop(title)
        if any("magpie restore" in block for block in blocks):
            blocks += self.start_blocks
        for block in blocks:
            role, *commands = block.splitlines()
            for node in nodes_by_role[role.removeprefix("# On ")]:
                for is_repeated in (False, True):
                    for command in commands:
                        self.execute(command, node, is_repeated)

    def execute(self, command, node, is_repeated):
        if command == "systemctl stop magpie":
            if node.process.poll() is None:
                node.stop()
        elif command == "systemctl start magpie":
            # The unit is of type notify, so this waits until the node is ready.
            if not node.process or node.process.poll() is not None:
                node.environment["MAGPIE_CLUSTER_ID"] = self.cluster_id
                node.start()
            wait_until(f"{node.name} is ready", PATIENCE_S, node.is_ready)
        else:
            variables = {"DATA": node.directory, "OLD": self.old_of(node), "NODE": node.name, "BACKUP": self.backup, "OWNER": os.getuid()}
            assert set(variables) == self.names, f"the page defines {self.names}"
            variables |= node.ctl_variables | {"BINARY": self.magpie}
            script = f'magpie() {{ "$BINARY" "$@"; }}\n{command}'
            environment = {name: str(value) for name, value in variables.items()}
            done = programs.run(["bash", "-euc", script], PATIENCE_S, code=None, stdin="y\n", variables=environment)
            is_restore = command.startswith("magpie restore")
            is_expected = "not empty" in done.stderr if is_restore and is_repeated else done.returncode == 0
            assert is_expected, f"{command} on {node.name}: {done.stdout}{done.stderr}"
            if is_restore and not is_repeated:
                self.cluster_id = re.search(r"--cluster-id (\w+)", done.stdout)[1]

    @staticmethod
    def old_of(node):
        return node.directory.with_name(f"{node.name}-old")


def lose_disks(*nodes):
    for node in nodes:
        node.kill()
    for node in nodes:
        shutil.rmtree(node.directory)
        shutil.rmtree(Runbook.old_of(node), ignore_errors=True)


def test_the_commands_work_as_printed(magpie):
    # A replacement waits for this time.
    cluster = Cluster(magpie, settings={"cluster.down_after": "5s"})
    elsewhere = Cluster(magpie)
    one, two, three = nodes = cluster.nodes
    book = Runbook(magpie, cluster.home / "backup")
    with elsewhere.keeping_home(), cluster:
        subscribe_offline(one)
        expected = {"first": one.api.publish("chat/1", "first")}
        one.ctl("backup", book.backup)

        book.follow("One node has lost its data", {"the affected node": [three]})
        wait_replicated(nodes)

        expected["second"] = one.api.publish("chat/2", "second")
        wait_caught_up([three], nodes)
        lose_disks(one, two)
        shutil.rmtree(book.old_of(three))
        book.follow("A majority has lost its data", {"every node": nodes, "each survivor": [three], "the first node": [three], "the other nodes": [one, two]})

        expected["third"] = one.api.publish("chat/3", "third")
        book.backup.unlink()
        two.ctl("backup", book.backup)
        lose_disks(*nodes)
        book.follow("All data is lost", {"the first node": [one], "the other nodes": [two, three]})
        assert fetch(two, 3, False) == expected, "the messages or their ids differ"

        expected = {"split": one.api.publish("chat/5", "split")}
        book.backup.unlink()
        book.follow("Raise the number of partitions", {"every node": nodes, "the first node": [one], "the other nodes": [two, three]})
        assert fetch(two, 1, True) == expected, "the messages or their ids differ"
        wait_replicated(nodes, 32)

        expected = {"fourth": one.api.publish("chat/4", "fourth")}
        book.backup.unlink()
        roles = {"one old node": [one], "every old node": nodes, "the first new node": elsewhere.nodes[:1]}
        roles |= {"the first node": elsewhere.nodes[:1], "the other nodes": elsewhere.nodes[1:]}
        try:
            book.follow("Move to another data center", roles)
            assert fetch(elsewhere.nodes[2], 1, True) == expected, "the messages or their ids differ"
        finally:
            elsewhere.__exit__(None, None, None)
    assert not any(book.blocks.values()), f"commands were not run: {book.blocks}"
