"""Small line charts that show whether resources level off over the months of a long scenario."""

from collections.abc import Sequence
from typing import Final

from plasmacloud.base.markup import Markup, el, join
from plasmacloud.lab.engine.result import Trend
from plasmacloud.lab.report.html.scales import Linear

_WIDTH, _HEIGHT = 300, 160
_LEFT, _RIGHT, _TOP, _BOTTOM = 42, 296, 8, 138
_NOTE: Final = "The median of the shaded months must not exceed the red line."


def trend_charts(trends: Sequence[Trend]) -> Markup | None:
    """Render one chart for each trend, or nothing if there are none."""
    if not trends:
        return None
    note = el("p", _NOTE, class_="note") if any(trend.limit is not None for trend in trends) else None
    charts = el("div", [_chart(trend) for trend in trends], class_="trends")
    return join([el("h3", "Resource usage by month"), note, charts])


def _chart(trend: Trend) -> Markup:
    months = len(trend.values)
    x = Linear(0.5, months + 0.5, _LEFT, _RIGHT)
    y = Linear(0, 1.15 * max(*trend.values, trend.limit or 0), _BOTTOM, _TOP)
    parts = []
    if trend.limit is not None:
        start = round(x(months - trend.judged + 0.5))
        parts.append(el("rect", class_="k", x=start, y=_TOP, width=_RIGHT - start, height=_BOTTOM - _TOP))
        parts.append(el("path", class_="lim", d=f"M{start} {y(trend.limit):.1f}H{_RIGHT}"))
    for tick in y.ticks(5):
        parts.insert(0, el("path", class_="g" if tick else "ax", d=f"M{_LEFT} {y(tick):.1f}H{_RIGHT}"))
        parts.append(el("text", f"{tick:,g}", class_="t", x=_LEFT - 6, y=round(y(tick) + 4), text_anchor="end"))
    labelled = range(1, months + 1, 1 + (months - 1) // 12)
    parts += [el("text", str(it), class_="t", x=round(x(it)), y=_BOTTOM + 16, text_anchor="middle") for it in labelled]
    points = [f"{x(month):.1f} {y(value):.1f}" for month, value in enumerate(trend.values, 1)]
    parts.append(el("path", class_="tl", d=f"M{'L'.join(points)}"))
    parts.append(el("path", class_="td", d="".join(f"M{point}h0" for point in points)))
    description = f"{trend.title} by month: {'; '.join(map(trend.amount, trend.values))}"
    svg = el("svg", parts, viewBox=f"0 0 {_WIDTH} {_HEIGHT}", role="img", aria_label=description)
    return el("figure", el("figcaption", f"{trend.title} ({trend.unit})" if trend.unit else trend.title), svg)
