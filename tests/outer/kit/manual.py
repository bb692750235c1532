"""The code blocks of the manual, which the suites run as they are printed."""

import re

from kit import ROOT

DOCS = ROOT / "docs"


def blocks(page: str, language: str, heading: str = "") -> list[str]:
    """Returns the blocks in a language from a page such as `guides/tls.md`, or only from its section with that heading."""
    text = (DOCS / page).read_text()
    if heading:
        text = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)
