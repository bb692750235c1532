import json
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit import manual, programs
from kit.chats import marker_path
from kit.cluster import CALM, Cluster, Node

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
# Each backend makes the same requests, and prints these lines. The export differs in the source of the setting `cluster.chats`.
EXPECTED = """\
joined 1
published true
unstored true
batch 2
mixed true 400 topic
refused 400 topic
missing 404
rule one/#
rules 2 three/#
exported true
compared 1
chat chat/1 4 last
read true
muted true
history /wA= twice 1
users ben
ready true
"""


@pytest.fixture
def node(magpie: Path) -> Iterator[Node]:
    with Cluster(magpie, 1, CALM).with_chats() as cluster:
        [node] = cluster.nodes
        node.api.keep_history()
        node.api.join([("cem", "chat/muted")])
        node.api.call("PUT", marker_path("cem", "chat/muted"), {"muted_until_ms": 2**64 - 1})
        yield node


def generate(node: Node, home: Path, generator: str) -> None:
    document = node.api.get("/openapi.json")
    # The node is now like one of a later release, whose answers have another field.
    chat = document["components"]["schemas"]["Chat"]
    del chat["properties"]["scope"]
    chat["required"].remove("scope")
    (home / "openapi.json").write_text(json.dumps(document))
    [command] = [line for block in manual.blocks("guides/groups.md", "sh") for line in block.splitlines() if f" -g {generator} " in line]
    log = programs.output(shlex.split(command), 400, cwd=home, variables={"JAVA_OPTS": "-XX:TieredStopAtLevel=1"})
    # Python also reports the field `from`, which is not a model.
    renamed = set(re.findall(r"(\w+) \(.*\) cannot be used as (?:a )?model name", log)) - {"From"}
    assert not renamed, f"these schemas have reserved names: {renamed}"
    assert not re.findall(r"Inline schema created as (\w+_oneOf\w*)", log), "a variant has no name"


def check_backend(node: Node, home: Path, *command: object, **variables: str) -> None:
    variables |= {"URL": f"http://{node.host}:{node.http}/api/v1", "KEY": node.token}
    assert programs.output(command, 400, cwd=home, variables=variables).replace("True", "true").splitlines() == EXPECTED.splitlines()
    # A client that takes the backup for text damages it.
    programs.run([node.magpie, "inspect", home / "backup"])


def test_the_python_client_works(node: Node, tmp_path: Path) -> None:
    generate(node, tmp_path, "python")
    check_backend(node, tmp_path, sys.executable, HERE / "backend.py", PYTHONPATH="python")


def test_the_typescript_client_is_typed_and_works(node: Node, tmp_path: Path) -> None:
    generate(node, tmp_path, "typescript-fetch")
    shutil.copy(HERE / "backend.ts", tmp_path)
    tsc = Path(programs.output(["node", "--print", "require.resolve('typescript/bin/tsc')"]).strip())
    programs.run(["node", tsc, "--strict", "--module", "nodenext", "--target", "es2022", "--typeRoots", "none", "backend.ts"], 400, cwd=tmp_path)
    check_backend(node, tmp_path, "node", "backend.js")


def test_the_go_client_works(node: Node, tmp_path: Path) -> None:
    generate(node, tmp_path, "go")
    shutil.copy(HERE / "backend.go", tmp_path)
    # Without modules, the client's one dependency comes from Debian's package.
    check_backend(node, tmp_path, "go", "run", "backend.go", GO111MODULE="off", GOPATH="/usr/share/gocode", CGO_ENABLED="0")
