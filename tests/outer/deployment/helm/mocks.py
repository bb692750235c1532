"""Shell scripts that stand in for programs."""

import os
from pathlib import Path


def mocking(directory: Path, **scripts: str) -> dict[str, str]:
    """Writes each script under its name, and returns the PATH that finds them first."""
    for name, script in scripts.items():
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    return {"PATH": f"{directory}:{os.environ['PATH']}"}
