"""Puts the committed and the generated pages into one self-contained folder."""

import posixpath
import re
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
INCLUDED = {"../CHANGELOG.md": "changelog.md", "../CONTRIBUTING.md": "contributing.md"}
"""The files outside docs/ that become pages of the manual."""
_LINK_PATH = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def write_manual(folder: Path, generated: Mapping[str, str]) -> None:
    """Write all pages and images. The files do not inherit the permissions that they have in the checkout."""
    sources = {str(file.relative_to(DOCS)): file.read_text() for file in DOCS.rglob("*.md")}
    sources |= {name: (DOCS / name).read_text() for name in INCLUDED}
    pages = dict(generated)
    for source, text in sources.items():
        name = INCLUDED.get(source, source)
        pages[name] = relocated(text, source, name)
    files = {name: text.encode() for name, text in pages.items()}
    files |= {str(file.relative_to(DOCS)): file.read_bytes() for file in DOCS.glob("images/*")}
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


def relocated(text: str, source: str, destination: str) -> str:
    """Rewrite the relative links of a page that moves. Both paths are relative to docs/."""

    def rewrite(link: re.Match[str]) -> str:
        target = posixpath.relpath((DOCS / source).parent / link[0], DOCS)
        return _link(destination, INCLUDED.get(target, target))

    return _LINK_PATH.sub(rewrite, text)


def _link(page: str, target: str) -> str:
    return posixpath.relpath(DOCS / target, (DOCS / page).parent)
