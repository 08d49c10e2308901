"""Search and paging for long lists. Both are query parameters, so that every result has a URL."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

from plasmacloud.base.markup import Child, Markup, el, join
from plasmacloud.console.web import components
from plasmacloud.console.web.page_context import PageContext

PAGE_ROWS: Final = 50
_ORDER: Final = ("sort", "reverse")
Item = TypeVar("Item")


def search_box(scene: PageContext, label: str) -> Markup:
    """Render the search form. Give it a part of its own, so that a live update does not interrupt typing."""
    box = el("input", type="search", name="q", value=scene.query.get("q", ""), placeholder=label, aria_label=label)
    order = [el("input", type="hidden", name=name, value=scene.query[name]) for name in _ORDER if scene.query.get(name)]
    return el("form", box, order, el("button", "Search"), role="search", class_="search")


def paged_table(
    scene: PageContext,
    label: str,
    head: Iterable[Child],
    items: Sequence[Item],
    *,
    words: Callable[[Item], Iterable[str]],
    row: Callable[[Item], Iterable[Child]],
    nothing: Child,
    select: Callable[[Item], str] | None = None,
) -> Markup:
    """Render one page of the items whose ``words`` contain every search term. ``select`` adds checkboxes."""
    search = scene.query.get("q", "").strip()
    terms = search.lower().split()
    found = [it for it in items if _matches(terms, words(it))] if terms else items
    if not found:
        return el("p", f"Nothing matches “{search}”." if items else nothing, class_="soft empty")
    pages, asked = -(-len(found) // PAGE_ROWS), scene.query.get("page", "")
    page = min(max(int(asked[:9]), 1), pages) if asked.isdecimal() else 1
    first = (page - 1) * PAGE_ROWS
    shown = found[first : first + PAGE_ROWS]

    def step(text: str, to: int) -> Markup | None:
        query = _query(scene, page=str(to))
        return el("a", text, href=f"?{query}") if to != page and 1 <= to <= pages else None

    position = el("span", f"{first + 1:,} to {first + len(shown):,} of {len(found):,}", class_="soft")
    steps = [position, step("First", 1), step("Previous", page - 1), step("Next", page + 1), step("Last", pages)]
    pager = el("nav", steps, class_="pager", aria_label=f"Pages of {label}") if pages > 1 else None
    names = [select(item) for item in shown] if select else []
    return join([components.table(head, map(row, shown), label=label, selectable=names), pager])


def natural_key(text: str) -> tuple[str | int, ...]:
    """Return a sort key that compares the numbers in a name by value, so that n2 comes before n10."""
    return tuple(int(part) if at % 2 else part for at, part in enumerate(re.split(r"([0-9]{1,30})", text)))


def sort_items(scene: PageContext, items: list[Item], keys: Mapping[str, Callable[[Item], Any]]) -> None:
    """Sort a list by the column that the user has chosen with a `sort_link`, if any."""
    if (key := keys.get(scene.query.get("sort", ""))) is not None:
        items.sort(
            key=lambda item: natural_key(value) if isinstance(value := key(item), str) else value,
            reverse=bool(scene.query.get("reverse")),
        )


def sort_link(scene: PageContext, column: str) -> Markup:
    """Render a heading whose clicks sort by its column, reverse that order, and then restore the default order."""
    is_sorted = scene.query.get("sort") == column
    is_reversed = is_sorted and bool(scene.query.get("reverse"))
    query = _query(scene, sort="" if is_reversed else column, reverse="1" * (is_sorted and not is_reversed))
    return el("a", column, " ▴" if is_reversed else " ▾" * is_sorted, href=f"?{query}")


def _query(scene: PageContext, **changes: str) -> str:
    parameters = {name: scene.query.get(name, "").strip() for name in ("q", *_ORDER)} | changes
    return urlencode({name: value for name, value in parameters.items() if value})


def _matches(terms: list[str], words: Iterable[str]) -> bool:
    text = " ".join(words).lower()
    return all(term in text for term in terms)
