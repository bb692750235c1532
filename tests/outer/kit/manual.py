"""The code blocks of the manual, which the suites run as they are printed."""

import re

from kit import ROOT

DOCS = ROOT / "docs"


def blocks(page: str, language: str, heading: str = "") -> list[str]:
    """Returns the blocks in a language from a page such as `guides/tls.md`, or only from its section with that heading."""
    return re.findall(rf"```{language}\n(.*?)```", _section(page, heading), re.DOTALL)


def steps(page: str, heading: str = "") -> list[tuple[str, str]]:
    """Returns each shell block with its output, which is the text block directly after it, or empty."""
    return re.findall(r"```sh\n(.*?)```(?:\n\n```text\n(.*?)```)?", _section(page, heading), re.DOTALL)


def _section(page: str, heading: str) -> str:
    text = (DOCS / page).read_text()
    return text.split(f"\n## {heading}\n")[1].split("\n## ")[0] if heading else text
