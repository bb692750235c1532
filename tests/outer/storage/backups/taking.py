"""Takes backups, and makes the keys that encrypt them."""

import json
from pathlib import Path
from typing import NamedTuple

from kit import programs
from kit.api import Json
from kit.cluster import Node


class Key(NamedTuple):
    identity: Path
    recipient: str


def new_key(file: Path) -> Key:
    programs.run(["age-keygen", "-o", file])
    return Key(file, programs.output(["age-keygen", "-y", file]).strip())


def backup(node: Node, place: object, *flags: object, **variables: str) -> Json:
    """Returns the summary of an incremental backup, with the file's `name` and the command's `notes`."""
    done = node.ctl("--json", "backup", place, "--incremental", *flags, variables=variables, seconds=600)
    summary = json.loads(done.stdout)
    return summary | {"name": Path(summary["file"]).name, "notes": done.stderr}
