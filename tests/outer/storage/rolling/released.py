#!/usr/bin/env python3
"""Builds the last release from the history of this repository, and keeps the binary in `$CI_CACHE/released`.

It is a debug build, which is quicker to make, and begins with what `cargo test --workspace` has made of the libraries, if `CARGO_TARGET_DIR` has that.
It shares no directory with today's build: cargo tells crates of one name and version apart by their place in the workspace, not by their content.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from report import Failure, say

ROOT = Path(__file__).parents[2]
CACHE = Path(os.environ.get("CI_CACHE") or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "magpie-ci"))
NAME, COMMIT = "0.5.0", "c9471d7abcc1b81c2da365c2662258e603c0458d"
BINARY = CACHE / "released" / f"{NAME}-{COMMIT[:10]}" / "magpie"


def build():
    BINARY.parent.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="building-", dir=BINARY.parent) as home:
        sources = Path(home, "sources")
        sources.mkdir()
        packed = subprocess.run(["git", "-C", str(ROOT), "archive", COMMIT], capture_output=True, check=False)
        if packed.returncode != 0:
            raise Failure(f"release {NAME} is built from commit {COMMIT}, which this clone does not have. A shallow clone gets it with: "
                          f"git fetch --depth 1 origin {COMMIT}\n{packed.stderr.decode()}")
        subprocess.run(["tar", "-x", "-C", str(sources)], input=packed.stdout, check=True)
        copy_libraries(Path(home, "target", "debug"))
        copy_profiles(sources / "Cargo.toml")
        environment = {**os.environ, "CARGO_TARGET_DIR": f"{home}/target"}
        # With the same features as today's tests. Any integration test of its package has the binary built.
        (sources / "crates/cli/tests/empty.rs").write_text("//! Empty.\n")
        command = [os.environ.get("CARGO", "cargo"), "test", "--locked", "--workspace", "--no-run", "--test", "empty"]
        subprocess.run(command, cwd=sources, env=environment, check=True)
        # Whoever ends this process earlier leaves no half of a binary.
        Path(home, "target", "debug", "magpie").rename(BINARY)
    say(f"built {NAME} in {time.monotonic() - began:.0f} s")


def copy_profiles(to: Path) -> None:
    """Replaces the profiles at the end of a manifest with today's, or the libraries would be built again."""
    start = "\n[profile."
    head = to.read_text().partition(start)[0]
    profiles = (ROOT / "Cargo.toml").read_text().partition(start)[2]
    to.write_text(head + start + profiles)


def copy_libraries(to):
    """All but our own crates and what is linked of them."""
    built = Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target", "debug")
    if not built.is_dir():
        return

    def is_ours(directory, names):
        is_linked = Path(directory).name == "deps"
        return [name for name in names if "magpie" in name or (is_linked and Path(name).suffix not in {".rlib", ".rmeta", ".so", ".d"})]

    for part in ("deps", "build", ".fingerprint"):
        shutil.copytree(built / part, to / part, ignore=is_ours)


def main():
    # Whoever ends this process leaves no half of a build.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if not BINARY.exists():
        try:
            build()
        except Failure as error:
            sys.exit(f"released.py: {error}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
