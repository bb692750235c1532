import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit import ROOT, programs
from kit.cluster import CALM, Cluster
from kit.programs import output

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

HERE = Path(__file__).resolve().parent
LIBRARY = ROOT / "crates/chat-js"
EXAMPLE = ROOT / "docs/examples/expo"
TEST_PACKAGES = ["abort-controller@3.0.0", "better-sqlite3@13.2.0"]
USERS = ["ann", "ben"]
NAMES = re.findall(r"(?m)^  async '(.*)'\(\) \{$", (HERE / "cases.mjs").read_text())


@pytest.fixture(scope="module", autouse=True)
def node_24() -> Iterator[None]:
    """Expo and `node:sqlite` need a newer Node than the other suites have."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(programs.from_conda("node", "nodejs=24") / "bin"), prepend=os.pathsep)
        yield


@pytest.fixture(scope="module")
def app() -> Iterator[Path]:
    """The example, installed with the packed library."""
    with tempfile.TemporaryDirectory(prefix="magpie-expo-") as home:
        app = Path(home) / "app"
        shutil.copytree(EXAMPLE, app, ignore=shutil.ignore_patterns("node_modules", "package-lock.json", ".expo"))
        shutil.copytree(HERE, app, dirs_exist_ok=True)
        packed = output(["npm", "pack", "--silent", LIBRARY], cwd=app).strip()
        output(["npm", "install", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund", packed, *TEST_PACKAGES], 600, cwd=app)
        yield app


@pytest.fixture(scope="module")
def bundled(app: Path) -> Path:
    """The app with Metro's bundle of the library."""
    expo(app, "export:embed", "--platform", "android", "--dev", "false", "--minify", "false", "--entry-file", "entry.mjs", "--bundle-output", "library.bundle")
    assert output(["node", "cases.mjs"], 30, cwd=app).splitlines() == NAMES, "a case of cases.mjs has no test"
    return app


@pytest.fixture(scope="module")
def served(magpie: Path) -> Iterator[tuple[Cluster, list[str]]]:
    """The cluster, and the URLs of its WebSocket listeners."""
    cluster = Cluster(magpie, 3, CALM, {"cluster.chats": True, "cluster.chat_presence": True})
    urls = [port.url for port in cluster.listen("ws")]
    with cluster:
        api = cluster.nodes[0].api
        api.call("PUT", "/history-rules/chat%2F%2B", {"for_s": 86_400, "edit_within_s": 3600})
        for user in USERS:
            api.call("PUT", f"/users/{user}", {"password": "correct horse"}, 204)
        yield cluster, urls


def expo(app: Path, *arguments: str) -> None:
    # Metro keeps its cache in TMPDIR.
    variables = {"EXPO_OFFLINE": "1", "EXPO_NO_TELEMETRY": "1", "TMPDIR": str(app.parent), "NODE_PATH": ""}
    output(["node_modules/.bin/expo", *arguments], 600, cwd=app, variables=variables)


def test_metro_and_hermes_compile_the_example_for_android_and_ios(app: Path) -> None:
    expo(app, "export", "--platform=android", "--platform=ios")
    bundles = [path for path in (app / "dist").rglob("*.hbc") if b"magpiemq_records" in path.read_bytes()]
    assert len(bundles) == 2, f"expected two bundles with the store, found {bundles}"


def test_the_types_of_expo_sqlite_and_node_sqlite_fit_the_store(app: Path) -> None:
    flags = ["--strict", "--noEmit", "--skipLibCheck", "--module", "preserve", "--target", "es2022"]
    output([LIBRARY / "node_modules/.bin/tsc", *flags, "drivers.ts"], cwd=app)


@pytest.mark.parametrize("driver", ["node:sqlite", "{app}/node_modules/better-sqlite3"], ids=["node_sqlite", "better_sqlite3"])
def test_the_tests_of_the_store_pass(app: Path, driver: str) -> None:
    output(["node", "--test", "test/store.test.js"], cwd=LIBRARY, variables={"SQLITE": driver.format(app=app)})


@pytest.mark.parametrize("name", NAMES)
def test_in_the_bundle(bundled: Path, served: tuple[Cluster, list[str]], name: str) -> None:
    cluster, urls = served
    topic = f"chat/{NAMES.index(name)}"
    cluster.nodes[0].api.join([(user, topic) for user in USERS], receipts=True)
    output(["node", "cases.mjs", name, topic, *urls], 180, cwd=bundled)
