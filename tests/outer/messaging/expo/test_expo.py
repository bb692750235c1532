"""Bundles the Expo example, and runs Metro's bundle of the chat library against three nodes with only React Native's globals. Needs Node 24.

    python tests/outer/expo --magpie target/release/magpie
"""

import argparse
import os
import shutil
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

from chats.rig import call, join
from doors import Doors
from kit.programs import output
from nodes import CALM
from report import Suite, check

HERE = Path(__file__).resolve().parent
LIBRARY = HERE.parents[2] / "crates/chat-js"
EXAMPLE = HERE.parents[2] / "docs/examples/expo"
TEST_PACKAGES = ["abort-controller@3.0.0", "better-sqlite3@13.2.0"]
SETTINGS = {"MAGPIE_CLUSTER__CHATS": "true", "MAGPIE_CLUSTER__CHAT_PRESENCE": "true"}
USERS = ["ann", "ben"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    suite = Suite("expo", arguments.seed)
    with tempfile.TemporaryDirectory(prefix="magpie-expo-") as home:
        app = Path(home) / "app"
        if suite.step("the example installs with the packed library", install, app):
            suite.step("Metro and Hermes compile the example for Android and iOS", export_example, app)
            suite.step("the types of expo-sqlite and node:sqlite fit the store", check_types, app)
            suite.step("the store's tests pass on node:sqlite", test_store, "node:sqlite")
            suite.step("the store's tests pass on better-sqlite3", test_store, str(app / "node_modules/better-sqlite3"))
            if suite.step("Metro bundles the library", bundle_library, app):
                run_cases(suite, app, arguments.magpie.resolve())
    return suite.end()


def install(app: Path) -> None:
    shutil.copytree(EXAMPLE, app, ignore=shutil.ignore_patterns("node_modules", "package-lock.json", ".expo"))
    shutil.copytree(HERE, app, dirs_exist_ok=True)
    packed = output(["npm", "pack", "--silent", str(LIBRARY)], 120, cwd=app).strip()
    output(["npm", "install", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund", packed, *TEST_PACKAGES], 600, cwd=app)


def expo(app: Path, *arguments: str) -> None:
    # Metro keeps its cache in TMPDIR.
    environment = os.environ | {"EXPO_OFFLINE": "1", "EXPO_NO_TELEMETRY": "1", "TMPDIR": str(app.parent), "NODE_PATH": ""}
    output(["node_modules/.bin/expo", *arguments], 600, cwd=app, env=environment)


def export_example(app: Path) -> None:
    expo(app, "export", "--platform=android", "--platform=ios")
    bundles = [path for path in (app / "dist").rglob("*.hbc") if b"magpiemq_records" in path.read_bytes()]
    check(len(bundles) == 2, f"expected two bundles with the store, found {bundles}")


def check_types(app: Path) -> None:
    flags = ["--strict", "--noEmit", "--skipLibCheck", "--module", "preserve", "--target", "es2022"]
    output([str(LIBRARY / "node_modules/.bin/tsc"), *flags, "drivers.ts"], 120, cwd=app)


def test_store(driver: str) -> None:
    output(["node", "--test", "test/store.test.js"], 120, cwd=LIBRARY, env=os.environ | {"SQLITE": driver})


def bundle_library(app: Path) -> None:
    expo(app, "export:embed", "--platform", "android", "--dev", "false", "--minify", "false", "--entry-file", "entry.mjs", "--bundle-output", "library.bundle")


def run_cases(suite: Suite, app: Path, magpie: Path) -> None:
    with Doors(magpie, ["ws"], defaults=CALM | SETTINGS) as doors:
        node = doors.cluster.nodes[0]
        urls = [door.url for door in doors.doors["ws"]]
        call(node, "PUT", "/history-rules/chat%2F%2B", {"for_s": 86_400, "edit_within_s": 3600})
        for user in USERS:
            call(node, "PUT", f"/users/{user}", {"password": "correct horse"}, 204)

        def run(name: str, topic: str) -> None:
            join(node, [(user, topic) for user in USERS], receipts=True)
            output(["node", "cases.mjs", name, topic, *urls], 180, cwd=app)

        for number, name in enumerate(output(["node", "cases.mjs"], 30, cwd=app).splitlines()):
            suite.step(name, run, name, f"chat/{number}")


if __name__ == "__main__":
    sys.exit(main())
