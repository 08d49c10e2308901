"""Every link between the pages of the manual leads to a page, and to a heading that it has."""

import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]


@functools.cache
def source_paths() -> list[str]:
    return [
        f"/{path.relative_to(ROOT)}" for top in ("src", "tests", "bench", "tools") for path in (ROOT / top).rglob("*")
    ]


@functools.cache
def anchors(page: Path) -> set[str]:
    """The headings of a page as the ends of links, the way in which git hosts write them."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_lead_somewhere(page: Path) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", page.read_text()):
        if "://" in link:
            continue
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        assert target.exists(), f"{page.name} links to {link}"
        assert not anchor or anchor in anchors(target), f"{page.name} links to {link}, a heading that is not there"


def test_an_index_lists_every_page() -> None:
    listed = {ROOT / "docs" / "index.md"}
    for index in (ROOT / "docs").rglob("index.md"):
        listed |= {index.parent / name for name in re.findall(r"\]\(([^)#]+\.md)", index.read_text())}
    assert set((ROOT / "docs").rglob("*.md")) <= listed


@pytest.mark.parametrize("page", [page for page in PAGES if page.name != "CHANGELOG.md"], ids=lambda page: page.name)
def test_source_paths_exist(page: Path) -> None:
    """A path may be relative to any folder of the source, since pages leave out the package that they describe."""
    packages = "|".join(path.name for path in (ROOT / "src" / "plasmacloud").iterdir() if path.is_dir())
    for name in re.findall(rf"`([\w/]+/\w+\.py|(?:{packages}|tests)/[\w/]+?)/?`", page.read_text()):
        assert any(path.endswith(f"/{name}") for path in source_paths()), f"{page.name} names {name}"
