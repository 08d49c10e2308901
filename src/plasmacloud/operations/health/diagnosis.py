"""Corrects the store's overview with what the machines themselves see. No I/O."""

from collections.abc import Iterator
from datetime import UTC, datetime

from msgspec.structs import replace

from plasmacloud.base.units import format_elapsed
from plasmacloud.cluster.checks.self_report import NOT_RUNNING
from plasmacloud.cluster.checks.survey import Contact, Survey, SurveyedMachine
from plasmacloud.cluster.conditions import CLOCK_TOLERANCE_S
from plasmacloud.cluster.links.model import Fault
from plasmacloud.control.conditions import Condition
from plasmacloud.operations.health.causes import explain, unreachable
from plasmacloud.operations.health.links import NO_ANSWER, link_conditions, locked_out
from plasmacloud.operations.health.overview import MachineLine, Overview
from plasmacloud.operations.health.verdict import Level, Verdict
from plasmacloud.vmc.service.machine_loss import join_names


def needs_survey(overview: Overview) -> bool:
    """Return whether the store suspects a machine or cannot know. A healthy cluster costs no further request."""
    return not overview.verdict.is_current or bool(_suspects(overview))


def without_store(now_ns: int, wanted: int = 0) -> Overview:
    """Return the overview of a process that reaches no store member."""
    verdict = Verdict(level=Level.FAIL, headline="No store member answers", up=0, wanted=wanted, is_current=False)
    return Overview(verdict=verdict, now_ns=now_ns)


def diagnose(overview: Overview, survey: Survey) -> Overview:
    """Return the overview with the causes that the survey shows and, without a quorum, with the machines' reports."""
    if not (survey.machines and needs_survey(overview)):
        return overview
    verdict, advice = overview.verdict, overview.advice
    peers = [it for it in survey.machines if it.name != survey.asker]
    faults = [*_wrong_clocks(survey), *overview.faults, *_reported(survey)]
    is_alone = not verdict.is_current and bool(peers) and all(it.contact is Contact.SILENT for it in peers)
    if is_alone:  # A machine that has lost all its peers suspects itself.
        message = f"has a network link, but reaches no other machine ({join_names([it.name for it in peers])})"
        faults.append(Condition(machine=survey.asker, kind="isolated", message=message, down=True, command="ip neigh"))
        advice = ()
    else:
        suspects = [it for it in survey.machines if not verdict.is_current or it.name in _suspects(overview)]
        faults += _absences(survey, suspects, overview)
    causes, advice = explain(faults, advice)
    overview = replace(overview, causes=causes, advice=advice)
    if verdict.is_current:
        return overview
    if is_alone or (overview.store is None and [it.machine for it in causes] == [survey.asker]):
        why = "the rest of the cluster may be working, so also run `plasma status` on another machine"
        verdict = replace(verdict, headline=f"{survey.asker} is cut off from the store", why=why)
    guests = [it.report.guests for it in survey.machines if it.report and it.report.guests is not None]
    up, seen = sum(it.get("running", 0) for it in guests), sum(sum(it.values()) - it.get("ended", 0) for it in guests)
    unknown = max(0, verdict.wanted - seen) if len(guests) < len(survey.machines) else 0
    verdict = replace(verdict, up=min(up, verdict.wanted), unknown=unknown)
    return replace(overview, verdict=verdict, machines=tuple(_line(it, survey) for it in survey.machines))


def _suspects(overview: Overview) -> set[str]:
    lost = (line.status.name for line in overview.hosts if line.may_die is None)
    return {*lost, *(overview.store.silent if overview.store else ()), *(it.machine for it in overview.causes)}


def _wrong_clocks(survey: Survey) -> Iterator[Condition]:
    """Blame the clocks that differ from the median.

    Two clocks cannot show which is wrong. The message then stands at the earlier one, as after a dead battery, and
    names both.
    """
    offsets_s = {it.name: it.clock_offset_s for it in survey.machines if it.clock_offset_s is not None}
    median_s = sorted(offsets_s.values())[len(offsets_s) // 2]
    for name, offset_s in offsets_s.items():
        if abs(error_s := offset_s - median_s) > CLOCK_TOLERANCE_S:
            shows = f"{datetime.fromtimestamp(survey.now_s + offset_s, UTC):%Y-%m-%d %H:%M} UTC"
            off = f"{format_elapsed(int(abs(error_s) * 1e9))} {'ahead of' if error_s > 0 else 'behind'}"
            message = f"has a wrong clock: it shows {shows}, which is {off} the other machines"
            if len(offsets_s) == 2:
                (peer,) = offsets_s.keys() - {name}
                message = f"or {peer} has a wrong clock: {name} shows {shows}, which is {off} {peer}"
            yield Condition(machine=name, kind="clock", message=message, command="timedatectl set-ntp true")


def _reported(survey: Survey) -> Iterator[Condition]:
    reports = {it.name: it.report for it in survey.machines if it.report is not None}
    for name, report in reports.items():
        yield from (replace(it, machine=name) for it in report.conditions)
    yield from link_conditions({name: it.links for name, it in reports.items() if it.links is not None})


def _absences(survey: Survey, peers: list[SurveyedMachine], overview: Overview) -> Iterator[Condition]:
    """Yield what follows from the way in which these machines answer."""
    has_right_clock = all(it.machine != survey.asker for it in _wrong_clocks(survey))
    for peer in peers:
        probes = {it.name: _probe_fault(it, peer.name) for it in survey.machines if it.report and it.report.links}
        hearing = [name for name, fault in probes.items() if fault not in NO_ANSWER]
        if peer.contact is Contact.REFUSES:
            yield replace(NOT_RUNNING, machine=peer.name)
        elif peer.contact is Contact.EXPIRED and has_right_clock:
            yield locked_out(peer.name, "an expired")
        elif peer.contact is Contact.SILENT and hearing and probes.get(survey.asker) in NO_ANSWER:
            message = f"cannot reach {peer.name}, although {join_names(hearing)} can: check the network between the two"
            yield Condition(machine=survey.asker, kind="link", message=message, command="plasma cluster links")
        elif peer.contact is Contact.SILENT and probes.get(survey.asker) not in (Fault.MTU, Fault.LOSS):
            yield unreachable(peer.name, down=True)
        elif any(it.machine == peer.name and it.kind == "unreachable" for it in overview.causes):
            message = "is up, but has no connection to the store"
            yield Condition(machine=peer.name, kind="disconnected", message=message)


def _probe_fault(machine: SurveyedMachine, peer: str) -> Fault | None:
    faults = machine.report.links.faults if machine.report and machine.report.links else ()
    return next((it.fault for it in faults if it.peer == peer), None)


def _line(machine: SurveyedMachine, survey: Survey) -> MachineLine:
    name, report = machine.name, machine.report
    if report is None:
        answers = machine.contact is not Contact.SILENT
        return MachineLine(
            name, answers, f"{'is up, but gives no report' if answers else 'no answer'}; guests: unknown"
        )
    counts = [f"{count} {state}" for state, count in sorted((report.guests or {}).items()) if state != "ended"]
    parts = [f"guests: {'unknown' if report.guests is None else ', '.join(counts) or 'none'}"]
    if (report.guests or {}).get("paused"):
        parts.append("a guest that the outage has paused resumes or restarts by itself")
    if silent := [it.name for it in survey.machines if _probe_fault(machine, it.name) in NO_ANSWER]:
        parts.append(f"its probes get no answer from {join_names(silent)}")
    asked = "this machine" if name == survey.asker else "answers"
    return MachineLine(name, True, "; ".join((asked, *parts)))
