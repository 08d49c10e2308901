"""Names, anchors and small elements that several parts of the page share."""

import re
from collections.abc import Sequence

from plasmacloud.base.markup import Child, Markup, el, hidden, join
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.verify.checks import Verdict

_SIGNS = {"PASS": "✓", "FAIL": "✕", "INCONCLUSIVE": "?", "VOID": "∅", "PARTIAL": "◐"}
MEANINGS = {
    "PASS": "the property was observed to hold",
    "PARTIAL": "the essential properties held, but not all",
    "INCONCLUSIVE": "no violation was observed, but the evidence is insufficient",
    "VOID": "the experiment itself was invalid",
    "FAIL": "a violation was observed",
}


def name_of(result: ScenarioResult) -> str:
    """Return the name of a result as TARGET/SCENARIO."""
    return f"{result.target}/{result.scenario}"


def anchor(*parts: object) -> str:
    """Return an element ID that needs no escaping in a link."""
    return "-".join(re.sub(r"[^A-Za-z0-9.]+", "-", str(part)).strip("-") for part in parts)


def sign(verdict: Verdict) -> str:
    """Return a symbol that identifies the verdict without colour."""
    return _SIGNS.get(verdict.value, "•")


def badge(verdict: Verdict) -> Markup:
    """Render a verdict as a coloured symbol and word."""
    return el(
        "span", el("span", f"{sign(verdict)} ", aria_hidden="true"), verdict.value, class_=f"badge {verdict.value}"
    )


def table(head: Sequence[Child], rows: Sequence[Markup], *, caption: str = "", numeric: Sequence[int] = ()) -> Markup:
    """Render a table with a header row. The ``numeric`` columns are right-aligned."""
    cells = [el("th", cell, scope="col", class_="num" if i in numeric else None) for i, cell in enumerate(head)]
    return el(
        "table",
        el("caption", caption) if caption else None,
        el("thead", el("tr", cells)),
        el("tbody", rows),
    )


def scroll(content: Child, label: str) -> Markup:
    """Wrap wide content in a region that scrolls separately, also by keyboard."""
    return el("div", content, class_="scroll", tabindex="0", role="region", aria_label=label)


def drawing(broad: Child, narrow: Child, label: str) -> Markup:
    """Render a figure in two widths, of which only the one that fits is displayed."""
    return join([el("div", scroll(broad, label), class_="broad"), el("div", narrow, class_="narrow")])


def verdict_label(verdict: Verdict) -> Markup:
    """Render the verdict's symbol, with its word for screen readers."""
    return el("span", el("span", sign(verdict), aria_hidden="true"), hidden(verdict.value))
