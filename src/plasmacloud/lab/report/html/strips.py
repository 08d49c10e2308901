"""Strip plots of distributions: one dot per trial on a logarithmic axis, with the median and the limit marked.

With only ten or twenty values, showing all of them is clearer than a summary. The plot can also be written as a
standalone SVG file for other documents.
"""

from collections.abc import Sequence

import msgspec

from plasmacloud.base.markup import Child, Markup, el, join, number, trusted
from plasmacloud.lab.report.html.frame import NARROW, WIDTH
from plasmacloud.lab.report.html.scales import Log, duration, log_around, tick_label
from plasmacloud.lab.report.html.style import SVG_STYLE
from plasmacloud.verify.statistics import Summary, nearest_rank, summarize

MAX_DOTS = 120
_HEAD, _AXIS = 8.0, 28.0
_TEXT_CHARACTER_PX = 7.2


class _Layout(msgspec.Struct, frozen=True):
    """The layout of a row: its dots lie between ``left`` and ``right``, ``down`` pixels below its labels."""

    width: float
    left: float
    right: float
    row: float
    down: float


_BROAD = _Layout(width=WIDTH, left=236.0, right=WIDTH - 176.0, row=30.0, down=0.0)
_NARROW = _Layout(width=NARROW, left=12.0, right=NARROW - 12.0, row=54.0, down=20.0)


class Strip(msgspec.Struct, frozen=True):
    """One row of a strip plot. The values and the limit are in milliseconds."""

    name: str
    values: list[float]
    limit_ms: float | None = None
    reference: bool = False
    link: str | None = None


def draw_strips(strips: Sequence[Strip], *, title: str, narrow: bool = False) -> Markup:
    """Draw the rows on a shared axis. With ``narrow``, the labels are placed above the dots."""
    layout = _NARROW if narrow else _BROAD
    height = _HEAD + layout.row * len(strips) + _AXIS
    bottom = height - _AXIS
    x = _scale(strips, layout)
    parts = [
        el("title", title),
        *(_tick(tick, x, bottom) for tick in x.ticks()),
        *(_row(strip, x, _HEAD + layout.row * index + 15, layout) for index, strip in enumerate(strips)),
    ]
    return el(
        "svg",
        parts,
        class_="strips",
        viewBox=f"0 0 {number(layout.width)} {number(height)}",
        role="img",
        aria_label=f"{title}. " + " ".join(f"{strip.name}: {_in_words(strip)}." for strip in strips),
    )


def standalone(strips: Sequence[Strip], *, title: str, subtitle: str) -> str:
    """Return the plot as a self-contained SVG document with a title and light and dark colours."""
    inner = draw_strips(strips, title=title)
    height = 46 + _HEAD + _BROAD.row * len(strips) + _AXIS
    document = el(
        "svg",
        el("style", trusted(SVG_STYLE)),
        el("rect", class_="paper", width="100%", height="100%", rx="6"),
        el("text", title, class_="st", x="12", y="24"),
        el("text", subtitle, class_="t", x="12", y="42"),
        trusted(
            inner.replace("<svg ", f'<svg x="12" y="50" width="{number(WIDTH)}" height="{number(height - 46)}" ', 1)
        ),
        xmlns="http://www.w3.org/2000/svg",
        viewBox=f"0 0 {number(WIDTH + 24)} {number(height + 8)}",
        width=WIDTH + 24,
        height=height + 8,
    )
    return document + "\n"


def _scale(strips: Sequence[Strip], layout: _Layout) -> Log:
    values = [max(value, 0.01) for strip in strips for value in strip.values]
    limits = [strip.limit_ms for strip in strips if strip.limit_ms]
    everything = [*values, *limits] or [1.0]
    return log_around(everything, layout.left, layout.right, least=min(everything), most=max(everything))


def _tick(tick: float, x: Log, bottom: float) -> Markup:
    at = x(tick)
    return join(
        [
            el("path", class_="g", d=f"M{number(at)} {number(_HEAD)}V{number(bottom)}"),
            el("text", tick_label(tick), class_="t", x=at, y=bottom + 18, text_anchor="middle"),
        ]
    )


def _row(strip: Strip, x: Log, line: float, layout: _Layout) -> Markup:
    middle = line + layout.down
    summary = summarize(strip.values) if strip.values else None
    figures = _numbers(summary) if summary else ""
    shown_name = strip.name
    room = int(layout.width / _TEXT_CHARACTER_PX) - len(figures) - 2
    if layout.down and len(shown_name) > room:
        shown_name = f"{shown_name[: room - 1]}…"
    name = el("text", shown_name, class_="sn ref" if strip.reference else "sn", x="0", y=line + 4)
    parts: list[Child] = [
        el("a", name, href=f"#{strip.link}", tabindex="-1") if strip.link else name,
        el("path", class_="d", d=f"M{number(layout.left)} {number(middle)}H{number(layout.right)}"),
    ]
    if strip.limit_ms:
        at = x(strip.limit_ms)
        parts.append(
            el(
                "path",
                el("title", f"limit {duration(strip.limit_ms)}"),
                class_="lim",
                d=f"M{number(at)} {number(middle - 11)}v22m0-22h-5m5 22h-5",
            )
        )
    if summary:
        shown = drawn_values(strip.values)
        over = [value for value in shown if strip.limit_ms and value > strip.limit_ms]
        parts += [
            _dots([value for value in shown if value not in over], "sd ref" if strip.reference else "sd", x, middle),
            _crosses(over, x, middle),
            el("path", class_="med", d=f"M{number(x(summary.p50))} {number(middle - 8)}v16"),
            el("text", figures, class_="sv", x=layout.width, y=line + 4, text_anchor="end"),
        ]
    return join(parts)


def drawn_values(values: Sequence[float]) -> list[float]:
    """Return all values, or `MAX_DOTS` quantiles plus the minimum if there are too many."""
    if len(values) <= MAX_DOTS:
        return sorted(values)
    return [min(values), *(nearest_rank(values, (index + 1) / MAX_DOTS) for index in range(MAX_DOTS))]


def _dots(values: Sequence[float], class_: str, x: Log, middle: float) -> Markup | None:
    path = "".join(f"M{number(x(value))} {number(middle)}h0" for value in values)
    return el("path", class_=class_, d=path) if path else None


def _crosses(values: Sequence[float], x: Log, middle: float) -> Markup | None:
    path = "".join(f"M{number(x(value))} {number(middle)}m-4-4l8 8m0-8l-8 8" for value in values)
    return el("path", class_="f", d=path) if path else None


def _numbers(summary: Summary) -> str:
    if summary.n == 1:
        return f"{duration(summary.maximum)}  (1)"
    return f"{duration(summary.p50)} · {duration(summary.maximum)}  ({summary.n})"


def _in_words(strip: Strip) -> str:
    if not strip.values:
        return "not measured"
    summary = summarize(strip.values)
    limit = f", limit {duration(strip.limit_ms)}" if strip.limit_ms else ""
    return f"median {duration(summary.p50)}, longest {duration(summary.maximum)}, {summary.n} values{limit}"
