"""Runs the commands of docs/guides/recovery.md as they are printed, one procedure after the other, on the same data.

The page's variables point to each node's own files, and `systemctl` starts or stops that node's process. Every block runs twice, as after an
interruption.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

from operating import PATIENCE_S, ctl_of, fetch, publish, run, subscribe_offline, wait_caught_up, wait_replicated

from nodes import Cluster
from report import check, wait_until

PAGE = Path(__file__).resolve().parents[3] / "docs/guides/recovery.md"


class Runbook:
    def __init__(self, magpie, backup):
        self.magpie, self.backup, self.cluster_id = magpie, backup, ""
        sections = (section.split("\n", 1) for section in PAGE.read_text().split("\n## ")[1:])
        self.blocks = {title: re.findall(r"```sh\n(.*?)```", text, re.DOTALL) for title, text in sections}
        (variables,) = self.blocks.pop("Before you start")
        self.names = set(re.findall(r"^(\w+)=", variables, re.MULTILINE))

    def follow(self, title, nodes_by_role):
        """Runs each block of a section on the nodes that its first line names. After a restore, the nodes that follow get the new cluster id."""
        for block in self.blocks.pop(title):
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
            check(set(variables) == self.names, f"the page defines {self.names}")
            variables |= {"MAGPIE_HTTP_LISTEN": f"{node.host}:{node.http}", "MAGPIE_API_TOKEN_FILE": node.log.with_name("token"), "BINARY": self.magpie}
            script = f'magpie() {{ "$BINARY" "$@"; }}\n{command}'
            environment = os.environ | {name: str(value) for name, value in variables.items()}
            done = subprocess.run(["bash", "-euc", script], env=environment, input="y\n", capture_output=True, text=True, timeout=PATIENCE_S, check=False)
            is_restore = command.startswith("magpie restore")
            is_expected = "not empty" in done.stderr if is_restore and is_repeated else done.returncode == 0
            check(is_expected, f"{command} on {node.name}: {done.stdout}{done.stderr}")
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


def all_procedures(options):
    cluster, elsewhere = Cluster(options.magpie), Cluster(options.magpie)
    one, two, three = nodes = cluster.nodes
    book = Runbook(options.magpie, cluster.home / "backup")
    # A replacement waits for this time.
    for node in nodes:
        node.environment = {"MAGPIE_CLUSTER__DOWN_AFTER": "5s"}
    with elsewhere.keeping_home(), cluster:
        subscribe_offline(one)
        expected = {"first": publish(one, "chat/1", "first")}
        run(options.magpie, *ctl_of(one), "backup", book.backup)

        book.follow("One node has lost its data", {"the affected node": [three]})
        wait_replicated(nodes)

        expected["second"] = publish(one, "chat/2", "second")
        wait_caught_up([three], nodes)
        lose_disks(one, two)
        shutil.rmtree(book.old_of(three))
        book.follow("A majority has lost its data", {"every node": nodes, "each survivor": [three], "the first node": [three], "the other nodes": [one, two]})

        expected["third"] = publish(one, "chat/3", "third")
        book.backup.unlink()
        run(options.magpie, *ctl_of(two), "backup", book.backup)
        lose_disks(*nodes)
        book.follow("All data is lost", {"the first node": [one], "the other nodes": [two, three]})
        check(fetch(two, 3, False) == expected, "the messages or their ids differ")

        expected = {"split": publish(one, "chat/5", "split")}
        book.backup.unlink()
        book.follow("Raise the number of partitions", {"one node": [one], "every node": nodes, "the node with the backup": [one], "the other nodes": [two, three]})
        check(fetch(two, 1, True) == expected, "the messages or their ids differ")
        wait_replicated(nodes, 32)

        expected = {"fourth": publish(one, "chat/4", "fourth")}
        book.backup.unlink()
        roles = {"one old node": [one], "every old node": nodes, "the first new node": elsewhere.nodes[:1], "the other new nodes": elsewhere.nodes[1:]}
        try:
            book.follow("Move to another data center", roles)
            check(fetch(elsewhere.nodes[2], 1, True) == expected, "the messages or their ids differ")
        finally:
            elsewhere.__exit__(None, None, None)
    check(not any(book.blocks.values()), f"commands were not run: {book.blocks}")


CASES = {"the runbook's commands work as printed": all_procedures}
