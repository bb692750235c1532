"""docs/tutorials/backend.md and docs/guides/testing.md as written. The suite needs Node and OpenSSL."""

import contextlib
import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit import manual, programs
from kit.api import Api
from kit.cluster import Cluster
from kit.ports import can_connect, free_ports
from report import wait_until

pytestmark = pytest.mark.default

TUTORIAL = "tutorials/backend.md"
TESTING = "guides/testing.md"
PATIENCE_S = 90
ANSWER = "echo: You said: one two three four five six seven eight nine ten"


@pytest.fixture
def variables(magpie: Path, tmp_path: Path) -> dict[str, str]:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/magpie").symlink_to(magpie)
    (tmp_path / "tmp").mkdir()
    return {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "TMPDIR": str(tmp_path / "tmp")}


@pytest.mark.parametrize(("language", "names", "command", "success"), [
    ("python", ["conftest.py", "test_chat.py"], [sys.executable, "-m", "pytest"], "1 passed"),
    ("js", ["magpie.mjs", "chat.test.mjs"], ["node", "--test"], "pass 1"),
], ids=["pytest", "node"])
def test_a_fixture_runs_its_test_and_leaves_nothing(tmp_path: Path, variables: dict[str, str], language: str, names: list[str], command: list[str], success: str) -> None:
    for name, text in zip(names, manual.blocks(TESTING, language), strict=True):
        (tmp_path / name).write_text(text)
    assert success in programs.output(command, variables=variables, cwd=tmp_path)
    assert list((tmp_path / "tmp").iterdir()) == []


def test_the_fixture_does_not_take_the_node_of_another_test(magpie: Path, tmp_path: Path, variables: dict[str, str]) -> None:
    fixture, test = manual.blocks(TESTING, "python")
    with Cluster(magpie, 1) as cluster:
        node = cluster.nodes[0]
        taken = fixture.replace("= free_ports(3)", f"= ({node.mqtt}, {node.http}, {free_ports(1)})")
        (tmp_path / "conftest.py").write_text(taken)
        (tmp_path / "test_chat.py").write_text(test)
        assert "the node has not started" in programs.run([sys.executable, "-m", "pytest"], code=1, variables=variables, cwd=tmp_path).stdout


def test_the_bot_answers_once_while_a_node_and_then_a_replica_is_killed(tmp_path: Path, variables: dict[str, str]) -> None:
    base = free_ports(10)
    ports = dict(zip(["1883", "1884", "1885", "9883", "9884", "9885", "5000"], range(base, base + 7), strict=True))
    variables["MAGPIE_HTTP_LISTEN"] = f"127.0.0.1:{base + 3}"
    texts = manual.blocks(TUTORIAL, "python")
    assert sum(it.count("\n") for it in texts) < 200

    def local(text: str) -> str:
        return re.sub(rf"\b({'|'.join(ports)})\b", lambda it: str(ports[it[0]]), text)

    def run(block: str, **more: str) -> str:
        return programs.output(["bash", "-ec", block], variables=variables | more, cwd=tmp_path)

    @contextlib.contextmanager
    def started(block: str, name: str) -> Iterator[programs.Program]:
        with programs.running(["bash", "-ec", local(block)], tmp_path / f"{name}.log", env=os.environ | variables, cwd=tmp_path, start_new_session=True) as program:
            try:
                yield program
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(program.process.pid, signal.SIGTERM)

    def ask_and(disturb) -> tuple[str, str]:
        with started(question, "ask") as asking:
            asking.wait_until("a draft arrives", lambda: "one two" in asking.log.read_text(), PATIENCE_S)
            assert ANSWER not in asking.log.read_text()
            disturb()
            assert asking.process.wait(PATIENCE_S) == 0, asking.log.read_text()
            *_, answer, place = filter(None, asking.log.read_text().splitlines())
        topic, message = place.split()
        assert answer == ANSWER == printed.splitlines()[0]
        wait_until("the bot has acknowledged all", PATIENCE_S, lambda: has_group(backlog=0), every=0.3)
        assert [it["sender"] for it in api.messages(topic)["messages"]] == ["echo", "ann"]
        return topic, message

    def has_group(**figures: int) -> bool:
        return any((figures | {"complete": True}).items() <= it.items() for it in api.get("/share-groups")["groups"])

    def kill_the_busy_replica() -> None:
        name = next(it for it in ("echo-1", "echo-2") if api.get(f"/clients/{it}", nodes="all")["inflight"])
        os.kill(int((tmp_path / f"{name}.pid").read_text()), signal.SIGKILL)

    for name, text in zip(["cluster.py", "backend.py", "bot.py", "ask.py"], texts, strict=True):
        (tmp_path / name).write_text(local(text))
    (start, _), (prepare, _), (serve, _), (question, printed), (explain, explained) = manual.steps(TUTORIAL)
    # This suite's environment has the packages, and its network no route to their registry.
    (tmp_path / "venv").symlink_to(Path(sys.executable).parent.parent)
    start = start.split("\n", 1)[1].replace("magpie dev", f"exec magpie dev --mqtt-port {base} --http-port {base + 3} --cluster-port {base + 7}")
    with started(start, "dev") as dev:
        dev.wait_until("the cluster is ready", lambda: "kill -9" in dev.log.read_text(), PATIENCE_S)
        run(prepare)
        api = Api("127.0.0.1", base + 3, run("magpie ctl api-key add suite --scope admin").strip())
        with started(re.sub(r"(echo-\d) &", r"\1 & echo $! >\1.pid", serve) + "wait", "programs") as served:
            wait_until("all programs run", PATIENCE_S, lambda: has_group(online=2) and can_connect(ports["5000"]), every=0.3)
            ask_and(lambda: run(re.search(r"kill -9 \d+", dev.log.read_text())[0]))
            wait_until("both replicas are online", PATIENCE_S, lambda: has_group(online=2), every=0.3)
            topic, message = ask_and(kill_the_busy_replica)
            assert run(explain, TOPIC=topic, ID=message) == explained

            run("magpie ctl api-key remove backend --yes")
            api.publish(topic, "with a refused key", sender="ann")
            served.await_output("401 Client Error", PATIENCE_S)
