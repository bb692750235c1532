"""The pictures of the README and the manual. A test writes them to `docs/images` only if `WRITE_PICTURES` is set."""

import os
from pathlib import Path

from kit import ROOT

ARE_WRITTEN = bool(os.environ.get("WRITE_PICTURES"))


def destination(name: str, scratch: Path) -> str:
    return str((ROOT / "docs/images" if ARE_WRITTEN else scratch) / name)
