"""The chart lanes that show the leader and the state of every process over time."""

from collections.abc import Iterable, Mapping

from plasmacloud.base.markup import Markup, el, number
from plasmacloud.lab.report.html.frame import CHARACTER_PX, LANE, Frame, Scene
from plasmacloud.lab.report.html.scales import duration
from plasmacloud.lab.report.html.source import TimelineEvent
from plasmacloud.lab.report.html.timeline import CUT, LeaderSpan, describe

_LEAST_ROOM = 5
_MARKED = {
    "fault-injected": "M-4-5h8l-4 7z",
    "process-ended": "M-3.5-3.5l7 7m0-7l-7 7",
    "unexpected-exit": "M-3.5-3.5l7 7m0-7l-7 7",
    "removed-ended": "M-3.5-3.5l7 7m0-7l-7 7",
    "node-restarted": "M-3-4.5l7 4.5l-7 4.5z",
    "node-started": "M-3-4.5l7 4.5l-7 4.5z",
    "node-thawed": "M-3-4.5l7 4.5l-7 4.5z",
}


def leader_lane(reigns: list[LeaderSpan], frame: Frame, top: float) -> Iterable[Markup]:
    """Draw the leader and term that the nodes reported."""
    yield el("text", "leader", class_="p", x="0", y=top + 13)
    shown = frame.visible(reigns)
    if not shown:
        yield el("text", "no leader reported", class_="t", x=frame.left + 4, y=top + 13)
    for index, reign in enumerate(shown):
        left, right = frame.at(reign.begin_ns), frame.at(reign.end_ns)
        full = f"{reign.leader}, term {reign.term}" if reign.term else reign.leader
        yield el(
            "rect",
            el("title", f"{full}: {duration((reign.end_ns - reign.begin_ns) / 1e6)}"),
            class_="l" if index % 2 else "l k",
            x=left,
            y=top + 2,
            width=max(0.8, right - left - 1),
            height=LANE - 4,
        )
        text = _fitting(full, reign.leader, int((right - left - 8) / CHARACTER_PX))
        if text:
            yield el("text", text, class_="lt", x=left + 5, y=top + 13.5)


def _fitting(full: str, name: str, room: int) -> str:
    """Return the longest label that fits. A long name keeps its end, which distinguishes the nodes."""
    for text in (full, name):
        if len(text) <= room:
            return text
    return f"…{name[1 - room :]}" if room >= _LEAST_ROOM else ""


def node_lane(node: str, scene: Scene, frame: Frame, top: float, links: Mapping[int, str]) -> Iterable[Markup]:
    """Draw when a process was running, frozen or partitioned, with a mark for each event that affected it."""
    middle = top + LANE / 2
    room = int((frame.left - 4) / CHARACTER_PX)
    name = node if len(node) <= room else f"{node[: room - 1]}…"
    yield el("text", el("title", node), name, class_="p", x="0", y=middle + 4)
    yield el("path", class_="d", d=f"M{number(frame.left)} {number(middle)}H{number(frame.right)}")
    for span in frame.visible(scene.lives[node]):
        left, right = frame.at(span.begin_ns), frame.at(span.end_ns)
        cut = span.state == CUT
        yield el(
            "rect",
            el("title", f"{node} {span.state}"),
            class_="n" if span.state == "running" else "z",
            x=left,
            y=middle + 4 if cut else middle - 3,
            width=max(0.8, right - left),
            height="3" if cut else "6",
        )
    stretch = frame.stretch
    for moment in scene.view.moments:
        if node in moment.nodes and moment.kind in _MARKED and stretch.begin_ns <= moment.at_ns <= stretch.end_ns:
            yield _mark(moment, frame.at(moment.at_ns), middle, links)


def _mark(moment: TimelineEvent, left: float, middle: float, links: Mapping[int, str]) -> Markup:
    shape = el(
        "path",
        el("title", describe(moment)),
        class_="mf" if moment.kind == "fault-injected" else "m",
        d=_MARKED[moment.kind],
        transform=f"translate({number(left)} {number(middle)})",
    )
    return linked(shape, links.get(moment.at_ns) or links.get(moment.trial))


def linked(content: Markup, target: str | None) -> Markup:
    """Wrap a mark in a link to its details, if there is a target."""
    # Keyboard users get the same links in the event list, so these are left out of the tab order.
    return el("a", content, href=f"#{target}", tabindex="-1") if target else content
