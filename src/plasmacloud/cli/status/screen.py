"""Text rendering of the cluster overview, at most 80 columns wide."""

import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import click
from msgspec.structs import replace

from plasmacloud.base.units import format_elapsed
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.output import safe
from plasmacloud.cluster.monitoring import RUNBOOKS
from plasmacloud.control.conditions import Effect
from plasmacloud.operations.api.status import StatusReport
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.incidents import describe_incident, steps
from plasmacloud.operations.health.outages import describe_outage
from plasmacloud.operations.health.overview import HostLine, Overview
from plasmacloud.operations.health.verdict import Level
from plasmacloud.operations.health.zones import zone_sentence
from plasmacloud.vmc.service.restart_outlook import describe_restarts

COLUMNS: Final = 80
_COLOURS: Final = {Level.PASS: "green", Level.WARN: "yellow", Level.FAIL: "red"}
_BAR: Final = 8
_OUTAGES, _WEEK_NS = 3, 7 * 86_400 * 10**9
_LEADING_CAUSES: Final = 3


def screen(now: Overview) -> list[str]:
    """Render the causes, the verdict, its supporting figures, the hosts and the advice."""
    tried = [
        line for what, when in now.last_tried.items() for line in _wrapped(safe(f"last {what}: {when}"), indent="  ")
    ]
    for outage in now.outages[:_OUTAGES]:
        if (age_ns := now.now_ns - outage.ended_ns) < _WEEK_NS:
            text = f"past incident, ended {format_elapsed(age_ns)} ago: {describe_outage(outage)}"
            tried += _wrapped(safe(text), indent="  ")
    for incident in now.incidents[:_OUTAGES]:
        if not incident.under_way and (age_ns := now.now_ns - incident.detected_ns) < _WEEK_NS:
            tried += _wrapped(safe(f"{format_elapsed(age_ns)} ago: {describe_incident(incident)}"), indent="  ")
    notes = [
        line
        for each in now.conditions
        if each.effect is Effect.NOTE
        for line in _wrapped(safe(f"note: {each.sentence}"), indent="  ")
    ]
    leading = 0 if now.verdict.may_die else len(now.causes[:_LEADING_CAUSES])
    details = [list(_hosts(now)), notes, list(_zones(now)), tried] if now.verdict.is_current else [machine_lines(now)]
    marked = mark_causes(now.advice, has_quorum=now.verdict.is_current)
    causes, advice = list(advice_lines(marked[:leading])), list(advice_lines(marked[leading:]))
    parts = [causes, list(_verdict(now)), *details, advice]
    lines: list[str] = []
    for part in filter(None, parts):
        lines += [*([""] if lines else []), *part]
    return lines


def report_lines(report: StatusReport) -> list[str]:
    """Render the status of a user's own VMs."""
    advice = ["", *advice_lines(report.advice)] if report.advice else []
    return [f"{report.level.sign} {safe(report.sentence)}", *advice]


def _verdict(now: Overview) -> Iterator[str]:
    verdict = now.verdict
    colour = _COLOURS[verdict.level]
    said = f"{verdict.level.sign} {safe(verdict.sentence(now.now_ns))}"
    is_said = any(f"{it.machine} {it.says}".startswith(verdict.headline) for it in now.causes[:_LEADING_CAUSES])
    for line in () if is_said else _wrapped(said, indent="  "):
        yield _styled(line, colour, bold=True)
    running = next((incident for incident in now.incidents if incident.under_way), None)
    if running is not None and verdict.is_current:
        for step in steps(running, now.now_ns):
            sign = "✓" if step.done else "…" if step.running else " "
            took = format_elapsed(step.took_ns) if step.took_ns is not None else ""
            yield f"  {sign} {step.name:<7} {took:>6}  {safe(step.says)}".rstrip()
    yield from [""] * (not is_said)
    yield f"  VMs up: {verdict.count}"
    for figure in verdict.figures:
        lines = _wrapped(f"{safe(figure.says)}: {figure.value}", indent="", columns=COLUMNS - 2)
        yield from (f"  {line}" for line in lines)


def machine_lines(now: Overview) -> list[str]:
    """Render what each machine says itself."""
    texts = (f"{'·' if it.answers else '?'} {it.name}: {it.says}" for it in now.machines)
    return [line for text in texts for line in _wrapped(safe(text), indent="  ")]


def _hosts(now: Overview) -> Iterator[str]:
    names, sizes = [safe(line.status.name) for line in now.hosts], [_memory(line) for line in now.hosts]
    widths = max(map(len, names), default=0), max(map(len, sizes), default=0)
    for line, name, size in zip(now.hosts, names, sizes, strict=True):
        if line.may_die is None:
            word, colour = f"✕ {line.status.state}", "red"
        else:
            word, colour = ("✓ safe to lose", "green") if line.may_die else ("! must not die", "yellow")
        left = f"{name:<{widths[0]}}  {size:<{widths[1]}}  "
        room = COLUMNS - len(left) - len(word) - 2
        says = textwrap.shorten(safe(line.says), max(room, 12), placeholder=" …")
        yield f"{left}{_styled(word, colour)}  {says}".rstrip()
    for sentence in describe_restarts({line.status.name: line.restart for line in now.hosts if line.status.vms}):
        yield from _wrapped(safe(sentence), indent="  ")


def _zones(now: Overview) -> Iterator[str]:
    if not now.zones:
        return
    level = Level.PASS if all(zone.alive and zone.may_die for zone in now.zones) else Level.WARN
    for line in _wrapped(f"{level.sign} {safe(zone_sentence(now.zones))}", indent="  "):
        yield _styled(line, _COLOURS[level], bold=True)
    for zone in now.zones:
        yield from _wrapped(safe(f"  {zone.name}: {', '.join(zone.machines)}"), indent="    ")


def _memory(line: HostLine) -> str:
    """Render the memory used by a host's VMs as a bar and numbers."""
    status = line.status
    if line.may_die is None or status.memory_mib is None or status.memory_taken_mib is None:
        return ""
    filled = round(_BAR * min(1.0, status.memory_taken_mib / max(1, status.memory_mib)))
    said = f"{_gib(status.memory_taken_mib, 2)} of {_gib(status.memory_mib, 3)} GiB"
    return f"{'━' * filled}{'┄' * (_BAR - filled)} {said}"


def _gib(mib: int, digits: int) -> str:
    """Format a size with so many significant digits, or with more where that would need an exponent."""
    return f"{mib / 1024:.0f}" if mib >= 1024 * 10 ** (digits - 1) else f"{mib / 1024:.{digits}g}"


def mark_causes(advice: Sequence[Advice], *, has_quorum: bool = True) -> list[Advice]:
    """Mark the cause of an outage like its effects, for display. A machine's cause precedes its other advice."""
    down = {it.subject for it in advice if it.down}
    first = {it.subject: it for it in reversed(advice)}
    causes = [first[subject] for subject in down] if down or has_quorum else advice[:1]
    return [replace(it, down=True) if it in causes else it for it in advice]


def advice_lines(advice: Iterable[Advice], *, runbooks: bool = False) -> Iterator[str]:
    """Render each piece of advice, followed by its command and optionally its runbook."""
    for each in advice:
        sign, colour = ("✕", "red") if each.down else ("i", "cyan") if each.optional else ("!", "yellow")
        first, *rest = _wrapped(f"{sign} {safe(each.subject)} {safe(each.says)}", indent="  ")
        yield _styled(first[:1], colour) + first[1:]
        yield from rest
        yield f"    {_styled(safe(each.command), 'cyan')}"
        if runbooks and each.runbook:
            yield f"    runbook: {RUNBOOKS}#{safe(each.runbook)}"


def _wrapped(text: str, *, indent: str, columns: int = COLUMNS) -> list[str]:
    return textwrap.wrap(text, columns, subsequent_indent=indent, break_on_hyphens=False) or [""]


def _styled(text: str, colour: str, *, bold: bool = False) -> str:
    return click.style(text, fg=colour, bold=bold) if errors.color_enabled() else text
