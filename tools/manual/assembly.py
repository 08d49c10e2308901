"""Puts the committed and the generated pages into one self-contained folder."""

import posixpath
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
INCLUDED = {"../CHANGELOG.md": "changelog.md", "../CONTRIBUTING.md": "contributing.md"}
"""The files outside docs/ that become pages of the manual."""
_REDIRECTS = tomllib.loads(Path(__file__).with_name("redirects.toml").read_text())
MOVED: dict[str, str] = {f"{old}.md": f"{new}.md" for new, olds in _REDIRECTS["moved"].items() for old in olds}
NAMED_BY_RELEASES: list[str] = _REDIRECTS["named-by-releases"]
_LINK_PATH = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")
_REDIRECT = """\
<!doctype html>
<meta charset="utf-8">
<title>This page has moved</title>
<script>location.replace("{url}" + location.hash)</script>
<a href="{url}">This page has moved.</a>
"""


def write_manual(folder: Path, generated: Mapping[str, str], *, site: bool) -> None:
    """Write all pages and images. The files do not inherit the permissions that they have in the checkout."""
    sources = {str(file.relative_to(DOCS)): file.read_text() for file in DOCS.rglob("*.md")}
    sources |= {name: (DOCS / name).read_text() for name in INCLUDED}
    pages = dict(generated)
    for source, text in sources.items():
        name = INCLUDED.get(source, source)
        pages[name] = relocated(text, source, name)
    if site:
        pages |= {_html(old): _REDIRECT.format(url=_html(_link(old, new))) for old, new in MOVED.items()}
    else:
        pages |= {old: relocated(pages[MOVED[old]], MOVED[old], old) for old in NAMED_BY_RELEASES}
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


def _html(page: str) -> str:
    return page.removesuffix(".md") + ".html"
