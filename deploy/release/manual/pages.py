"""Writes the pages of docs/ into a directory as mdBook needs them: `pages.py DIRECTORY`. See .ci/site.

The table of contents follows the headings and links of docs/README.md. A listed README.md brings the pages of its directory that it links to.
"""

import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

ROOT = Path(__file__).resolve().parents[3]
DOCS = ROOT / "docs"
INDEX = DOCS / "README.md"
SOURCE_URL = os.environ.get("SOURCE_URL") or ROOT.as_uri()
IMAGES = (".png", ".svg")
# Code is matched too, so that text in it is never taken for a link.
CODE_OR_LINK = re.compile(r"```.*?```|`[^`\n]*`|\]\((?P<target>[^)\s]+)\)", re.DOTALL)


def main(directory: Path) -> None:
    pages = {INDEX}
    summary = "\n".join(["[Contents](README.md)", *contents(pages), ""])
    files = [file for file in DOCS.rglob("*") if is_on_site(file)]
    if unlisted := [str(file.relative_to(ROOT)) for file in files if file.suffix == ".md" and file not in pages]:
        sys.exit(f"docs/README.md does not list {', '.join(unlisted)}")
    for file in files:
        copy = directory / file.relative_to(DOCS)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file in pages:
            copy.write_text(with_site_links(file))
        else:
            shutil.copy(file, copy)
    (directory / "SUMMARY.md").write_text(summary)


def is_on_site(file: Path) -> bool:
    """The examples are source code, which readers see in the repository."""
    return file.is_relative_to(DOCS) and not file.is_relative_to(DOCS / "examples") and file.suffix in (".md", *IMAGES)


def contents(listed: set[Path]) -> Iterator[str]:
    """The lines of the table of contents. Adds their pages to `listed`."""
    for heading, text in re.findall(r"^##+ (.*)\n((?:(?!#).*\n?)*)", INDEX.read_text(), re.MULTILINE):
        if lines := list(entries(INDEX, text, listed)):
            yield f"\n# {heading}\n"
            yield from lines


def entries(index: Path, text: str, listed: set[Path]) -> Iterator[str]:
    """An entry for each new page below the directory of `index` that `text` links to."""
    for match in CODE_OR_LINK.finditer(text):
        page = linked_file(index, match["target"])
        if page and page.suffix == ".md" and page.is_relative_to(index.parent) and is_on_site(page) and page not in listed:
            listed.add(page)
            title = re.search(r"^# (.+)", page.read_text(), re.MULTILINE) or sys.exit(f"{page.relative_to(ROOT)} has no title")
            yield f"- [{title[1]}]({page.relative_to(DOCS)})"
            if page.name == "README.md":
                yield from (f"  {line}" for line in entries(page, page.read_text(), listed))


def with_site_links(page: Path) -> str:
    def replace(match: re.Match[str]) -> str:
        file = linked_file(page, match["target"])
        if not file:
            return match[0]
        if is_on_site(file):
            # mdBook renames these pages, but not the links to them.
            return match[0].replace("README.md", "index.md")
        _, separator, anchor = match["target"].partition("#")
        return f"]({SOURCE_URL}/{quote(str(file.relative_to(ROOT)))}{separator}{anchor})"

    return CODE_OR_LINK.sub(replace, page.read_text())


def linked_file(page: Path, target: str | None) -> Path | None:
    """None for a link to the web or within the page. Exits if the repository has no such file."""
    url = urlsplit(target or "")
    if url.scheme or not url.path:
        return None
    file = (page.parent / unquote(url.path)).resolve()
    if not (file.exists() and file.is_relative_to(ROOT)):
        sys.exit(f"{page.relative_to(ROOT)} links to {target}, which is not in the repository")
    return file


if __name__ == "__main__":
    main(Path(sys.argv[1]))
