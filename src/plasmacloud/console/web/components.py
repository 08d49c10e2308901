"""HTML components shared by several pages: the status banner, clocks, command buttons, the host map and advice."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote

from plasmacloud.base.markup import Child, Markup, el, hidden, join
from plasmacloud.base.units import format_elapsed
from plasmacloud.console.web.forms.catalog import remedy_button
from plasmacloud.console.web.page_context import PageContext, TimedEvent
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.incidents import steps
from plasmacloud.operations.health.overview import Block, HostLine
from plasmacloud.operations.health.verdict import Figure, Level, Verdict
from plasmacloud.vmc.controller.placement import CPUS_SHARED
from plasmacloud.vmc.model.incidents import Incident

_DAY_NS: Final = 86_400 * 10**9
_STATES: Final = {
    **dict.fromkeys(("running", "ready"), ("●", "pass")),
    **dict.fromkeys(("stopped", "drained"), ("○", "off")),
    "paused": ("‖", "warn"),
    "unhealthy": ("!", "warn"),
    **dict.fromkeys(
        ("failed", "waiting", "io-error", "unresponsive", "unreadable", "unreachable", "lost", "dead"), ("✕", "fail")
    ),
}
"""The icon and colour of each state. All others are transitions."""
LOCK: Final = el("span", class_="lock", role="img", aria_label="deletion protection", title="Deletion protection")
ACTIONS: Final = hidden("actions")
"""The heading of a column of buttons."""


def link(kind: str, name: str, *children: Child) -> Markup:
    """Render a link to the page of a host, VM or incident. ``kind`` is the first segment of the URL."""
    return el("a", *(children or (name,)), href=f"/{kind}/{quote(name, safe='@')}")


def command(scene: PageContext, text: str) -> Markup:
    """Render a suggested command, as a button if it is the equivalent of a form that the user may open."""
    return remedy_button(scene, text) or el("code", text, class_="shell")


def host_link(scene: PageContext, name: str) -> Child:
    """Render a host's name, as a link for users who may open its page."""
    return link("hosts", name) if scene.sees_cluster else name


def size(mib: int) -> str:
    """Format a size as ``8 GiB`` or ``400 MiB``, with a no-break space."""
    if mib < 1024:
        return f"{mib}\N{NO-BREAK SPACE}MiB"
    number, unit = (mib / 2**20, "TiB") if mib >= 2**20 else (mib / 1024, "GiB")
    return f"{number:{'.0f' if number >= 100 else '.3g'}}\N{NO-BREAK SPACE}{unit}"


def of_size(mib: int, whole_mib: int) -> str:
    """Format usage as ``14 of 30 GiB`` or ``64 MiB of 30 GiB``."""
    same_unit = size(mib).split()[1] == size(whole_mib).split()[1]
    return f"{size(mib).split()[0] if same_unit else size(mib)} of {size(whole_mib)}"


def gauge(share: float, text: str) -> Markup:
    """Render a text after a small bar that is filled to ``share``."""
    return el("span", el("i", style=f"--s:{share:.0%}"), text, class_="gauge")


def running_clock(since_ns: int, now_ns: int) -> Markup:
    """Render an elapsed time that keeps counting in the browser."""
    took_ns = max(0, now_ns - since_ns)
    return el("time", format_elapsed(took_ns), role="timer", data_ms=took_ns // 1_000_000)


def moment(at_ns: int, now_ns: int | None = None) -> Markup:
    """Render a date and time, which the browser makes local. Within a day before ``now_ns``, the date is left out."""
    at, is_recent = datetime.fromtimestamp(at_ns / 1e9, UTC), now_ns is not None and now_ns - at_ns < _DAY_NS
    text = f"{at:%H:%M:%S} UTC" if is_recent else f"{at:%Y-%m-%d %H:%M} UTC"
    return el("time", text, datetime=at.isoformat(timespec="seconds"), data_recent=is_recent)


def banner(level: Level, headline: Child, count: Child, *below: Child) -> Markup:
    """Render the large verdict of the overview."""
    sign = el("span", level.sign, aria_hidden="true")
    counted = el("p", count, class_="count") if count else None
    say = el("div", el("h1", sign, " ", headline, class_="two"), counted, class_="say")
    return el("section", say, below, class_=f"verdict {level.value}")


def heading(title: str, summary: Child, *below: Child) -> Markup:
    """Render the title of any page but the overview, with a summary beside it."""
    return el("section", el("div", el("h1", title), el("p", summary), class_="title"), below, class_="heading")


def status(level: Level, text: Child) -> Markup:
    """Render a finding with the symbol and the colour of its level."""
    return el("b", f"{level.sign} ", text, class_=f"status {level.value}")


def check(text: str, *, holds: bool) -> Markup:
    """Render ordinary text after a symbol that tells whether a requirement is met."""
    return el("span", status(Level.PASS if holds else Level.WARN, None), text)


def state(name: str, text: str = "") -> Markup:
    """Render the state of a VM or host with its icon and colour. ``text`` replaces the state's name."""
    icon, colour = _STATES.get(name, ("◐", "busy"))
    return el("span", el("i", icon, aria_hidden="true"), text or name, class_=f"state {colour}")


def verdict(scene: PageContext, running: Incident | None) -> Markup:
    """Render the cluster's verdict with its reason and first remedy or, during a failover, its steps."""
    found, advice, now_ns = scene.overview.verdict, scene.overview.advice, scene.overview.now_ns
    headline = [found.headline, [" ", running_clock(found.since_ns, now_ns), " ago"] if found.since_ns else None]
    count = vms_up(found, len(scene.snapshot.inventory.vms))
    first = scene.overview.causes[: 0 if found.may_die else 1]
    causes = [el("p", el("span", f"{it.machine} {it.says}."), command(scene, it.command), class_="why") for it in first]
    if running is not None and found.is_current:
        more = el("p", link("incidents", running.id, "Per-VM details"), class_="more") if running.detected_ns else None
        return banner(found.level, headline, count, causes, step_list(running, now_ns), more, figures(found.figures))
    cure = command(scene, advice[0].command) if advice and advice[0].cures and found.level is not Level.PASS else None
    why = el("p", el("span", f"{_sentence_case(found.why)}."), cure, class_="why") if found.why else None
    return banner(found.level, headline, count, causes, why, figures(found.figures))


def vms_up(found: Verdict, total: int) -> Child:
    """Render how many of the VMs that should run do, and how many of the ``total`` are not meant to run."""
    others = el("span", f"and {total - found.wanted:,} turned off") if total > found.wanted else None
    label = el("small", "VMs up")
    return [label, " unknown", others] if found.count == "unknown" else [f"{found.count} ", label, others]


def _sentence_case(text: str) -> str:
    """Capitalize the first word, unless it could be the name of a host or VM."""
    return f"{text[0].upper()}{text[1:]}" if text.startswith(("the ", "it ", "no ", "nothing ")) else text


def figures(found: Iterable[Figure]) -> Markup:
    """Render key figures in large type, each after its label."""
    return el("dl", (el("div", el("dt", f"{each.says}:"), el("dd", each.value)) for each in found), class_="figures")


def step_list(incident: Incident, now_ns: int) -> Markup:
    items = []
    for step in steps(incident, now_ns):
        state = "done" if step.done else "run" if step.running else "todo"
        sign = {"done": "✓ ", "run": "… ", "todo": ""}[state]
        took: Child = format_elapsed(step.took_ns) if step.took_ns is not None else ""
        if state == "run" and step.took_ns is not None:
            took = running_clock(now_ns - step.took_ns, now_ns)
        items.append(el("li", el("b", sign, step.name), el("span", took), el("small", step.says), class_=state))
    return el("ol", items, class_="steps")


def host_map(lines: tuple[HostLine, ...]) -> Markup:
    """Render each host as a lane, with its VMs as blocks whose width is their memory."""
    return el("ul", map(_host, lines), class_="hosts")


def _host(line: HostLine) -> Markup:
    status, dead = line.status, line.may_die is None
    memory, cpus = status.memory_mib or 1, (status.cpus or 1) * CPUS_SHARED
    blocks = el(
        "ul", (_block(each, memory) for each in line.blocks), class_="lane mem", aria_label=f"VMs of {status.name}"
    )
    live = [each for each in line.blocks if each.mark != "left"]
    cores = el(
        "div",
        (el("i", style=f"--s:{100 * each.cpus / cpus:.2f}%") for each in live),
        class_="lane cpu",
        aria_hidden="true",
    )
    taken = [
        of_size(status.memory_taken_mib or 0, memory),
        el("br"),
        el("span", f"{status.cpus_taken or 0} of {cpus} vCPUs", class_="soft"),
    ]
    side = el(
        "div",
        el("p", "no answer" if dead else taken),
        el("div", _may_die(line), " ", el("span", line.says, class_="soft")),
        class_="side",
    )
    role: Child = line.role if not dead else status.state
    if status.state in ("unhealthy", "draining", "drained"):
        role = el("b", f"! {status.state}", class_="warn")
    name = el("div", el("h3", link("hosts", status.name)), el("span", role, class_="soft"))
    return el("li", name, el("div", blocks, cores, class_="lanes"), side, class_="dead" if dead else None)


def _may_die(line: HostLine) -> Markup:
    if line.may_die is None:
        return el("b", f"✕ {line.status.state}", class_="fail")
    return el("b", "✓ safe to lose", class_="pass") if line.may_die else el("b", "! must not die", class_="warn")


def _block(block: Block, memory_mib: int) -> Markup:
    label = ["! " if block.warns else "", block.vm, " ", el("small", block.note or size(block.memory_mib))]
    classes = f"{block.mark} warn" if block.warns else block.mark
    return el(
        "li", link("vms", block.vm, label), class_=classes, style=f"--s:{100 * block.memory_mib / memory_mib:.2f}%"
    )


def advice_list(scene: PageContext, found: tuple[Advice, ...], nothing: str) -> Markup:
    """Render each piece of advice with its command, or ``nothing`` if there is none."""
    if not found:
        return el("p", nothing, class_="soft") if nothing else Markup()
    return el("ul", (_advice(scene, each) for each in found), class_="list")


def _subject(scene: PageContext, name: str) -> Child:
    inventory = scene.snapshot.inventory
    kinds = [kind for kind, names in (("vms", inventory.vms), ("hosts", inventory.hosts)) if name in names]
    return name if len(kinds) != 1 else link("vms", name) if kinds == ["vms"] else host_link(scene, name)


def _advice(scene: PageContext, advice: Advice) -> Markup:
    sign, level = ("✕", "fail") if advice.down else ("!", "warn")
    return el(
        "li",
        el("b", f"{sign} ", _subject(scene, advice.subject), class_=level),
        [el("code", part) if at % 2 else part for at, part in enumerate(f" {advice.says}.".split("`"))],
        el("br"),
        command(scene, advice.command),
    )


def event_list(found: Iterable[TimedEvent], now_ns: int) -> Markup:
    items = [el("li", moment(each.at_ns, now_ns), el("span", _named(each), f" {each.what}")) for each in found]
    return el("ol", items, class_="log") if items else Markup()


def _named(happening: TimedEvent) -> Child:
    kind = {"vm": "vms", "host": "hosts"}.get(happening.kind)
    return link(kind, happening.name) if kind is not None else happening.name


def table(
    head: Iterable[Child], rows: Iterable[Iterable[Child]], *, label: str = "", selectable: Sequence[str] = ()
) -> Markup:
    """Render a table. The first cell of each row is its row header. ``selectable`` names each row's checkbox."""
    body = []
    for number, (first, *rest) in enumerate(rows):
        box = _checkbox(selectable[number], value=selectable[number], data_select=True) if selectable else None
        body.append(el("tr", box, el("th", first, scope="row"), (el("td", cell) for cell in rest)))
    heads = [_checkbox("all on this page", id="select-all")] if selectable else []
    heads += [el("th", each, scope="col") for each in head]
    inner = join([el("thead", el("tr", heads)) if heads else None, el("tbody", body)])
    return el("div", el("table", inner), class_="wide", tabindex="0", role="group", aria_label=label or None)


def _checkbox(name: str, **attributes: object) -> Markup:
    box = el("input", type="checkbox", aria_label=f"Select {name}", autocomplete="off", **attributes)
    return el("td", box, class_="select")


def panel(title: str, *children: Child) -> Markup:
    """Render content below a title. A panel without content is left out."""
    content = join(children)
    return join([el("h2", title), content]) if content else content


def listing(title: str, head: Iterable[Child], rows: Sequence[Iterable[Child]], nothing: Child = "") -> Markup:
    """Render a titled table. Without rows, the panel shows ``nothing`` or, by default, is left out."""
    return panel(title, table(head, rows, label=title) if rows else nothing and el("p", nothing, class_="soft"))


def properties(title: str, values: Mapping[str, Child]) -> Markup:
    """Render a titled list of labelled values, without the empty ones."""
    rows = (el("div", el("dt", label), el("dd", value)) for label, value in values.items() if value)
    return panel(title, el("dl", rows, class_="properties"))
