"""Builds the last release from the history of this repository, and keeps the binary in `$CI_CACHE/released`.

It is a debug build that reuses the libraries of `cargo test --workspace`, so only our own crates are compiled. It needs its own target
directory, because cargo identifies a crate by its place in the workspace and not by its content.

To build it ahead of the suite, run `python -m storage.rolling.released` in `tests/outer`.
"""

import fcntl
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from kit import CACHE, ROOT, programs

NAME = "0.8.0"
COMMITS = {
    NAME: "a716ad5d9129589972b480bb541f6084cb76446a",
    # The last release without a ceiling of memory. It also serves in the formats below the floor of 0.8.0. Only the long tier needs it.
    "0.6.0": "7e6aa0b51dfa91e1a0097e6f13b163a58171a18a",
}
MISSING = f"this shallow clone does not have the release; get it with `git fetch --depth 1 origin {' '.join(COMMITS.values())}`"


def binary(name: str = NAME) -> Path | None:
    """Returns None in a shallow clone without the release. It waits for a build that another process has begun."""
    commit = COMMITS[name]
    built = CACHE / "released" / f"{name}-{commit[:10]}" / "magpie"
    built.parent.mkdir(parents=True, exist_ok=True)
    with built.with_name("lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not built.exists():
            has_commit = programs.run(["git", "cat-file", "-e", commit], cwd=ROOT, code=None).returncode == 0
            if not has_commit and programs.output(["git", "rev-parse", "--is-shallow-repository"], cwd=ROOT).strip() == "true":
                return None
            with tempfile.TemporaryDirectory(prefix="building-", dir=built.parent) as home:
                build(commit, Path(home), built)
    return built


def build(commit: str, home: Path, to: Path) -> None:
    programs.run(["git", "archive", "--output", home / "sources.tar", commit], cwd=ROOT)
    programs.run(["tar", "-xf", "sources.tar"], cwd=home)
    copy_libraries(home / "target/debug")
    copy_profiles(home / "Cargo.toml")
    shutil.copytree(ROOT / ".cargo", home / ".cargo", dirs_exist_ok=True)
    # A test of the package `cli` builds the binary, and its libraries get the same features as in today's tests.
    (home / "crates/cli/tests/empty.rs").write_text("//! Empty.\n")
    command = [os.environ.get("CARGO", "cargo"), "test", "--locked", "--workspace", "--no-run", "--test", "empty"]
    subprocess.run(command, cwd=home, env=os.environ | {"CARGO_TARGET_DIR": f"{home}/target", "CARGO_INCREMENTAL": "0"}, check=True)
    # An interrupted build leaves no partial binary.
    (home / "target/debug/magpie").rename(to)


def copy_profiles(manifest: Path) -> None:
    """Replaces the profiles at the end of a manifest with today's, or the libraries would be built again."""
    start = "\n[profile."
    head = manifest.read_text().partition(start)[0]
    profiles = (ROOT / "Cargo.toml").read_text().partition(start)[2]
    manifest.write_text(head + start + profiles)


def copy_libraries(to: Path) -> None:
    """Copies everything except our own crates and the linked programs."""
    built = Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target", "debug")
    if not built.is_dir():
        return

    def is_ours(directory, names):
        is_linked = Path(directory).name == "deps"
        return [name for name in names if "magpie" in name or (is_linked and Path(name).suffix not in {".rlib", ".rmeta", ".so", ".d"})]

    for part in ("deps", "build", ".fingerprint"):
        shutil.copytree(built / part, to / part, ignore=is_ours)


if __name__ == "__main__":
    # A time limit must not leave the temporary directory behind.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(binary() or f"SKIPPED the whole step: {MISSING}")
