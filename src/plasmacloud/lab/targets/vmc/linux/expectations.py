"""The observations and checks that the disk scenarios add: what each fault must leave behind, and true answers."""

from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.failovers import Failover
from plasmacloud.lab.targets.vmc.linux.observations import Inspection
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.verify.checks import Check

EXPECTATIONS: Final = "expectations.jsonl"
ANSWERS: Final = "answers.jsonl"


class Expectation(msgspec.Struct, frozen=True):
    """Something that had to hold during a trial. ``name`` is the name of its check, and ``seen`` what was observed."""

    trial: int
    name: str
    held: bool
    seen: str


class Answer(msgspec.Struct, frozen=True):
    """The machines that may die according to `plasma host what-if`, asked just before the replicas are inspected."""

    trial: int
    may_die: tuple[str, ...]


def expect(rig: VmRig, name: str, held: bool, seen: str) -> None:
    """Record an expectation in the evidence."""
    rig.recorder.append(EXPECTATIONS, Expectation(rig.trial, name, held, seen))


async def ask_what_if(rig: VmRig) -> tuple[str, ...]:
    """Return the running machines that may die according to `plasma host what-if`."""
    transcript = await rig.plasma("host", "what-if", "-o", "json")
    printed = transcript.partition("\n")[2].rpartition("\nexit status")[0]
    try:
        hosts = msgspec.json.decode(printed)["hosts"]
    except (msgspec.DecodeError, KeyError):  # An error, such as a timeout of the store, claims nothing.
        rig.note(transcript)
        return ()
    yes = {host["name"] for host in hosts if host["may_die"]}
    reasons = [f"{host['name']} must not die: {risk['why']}" for host in hosts for risk in host["risks"]]
    rig.note(f"what-if: {'; '.join(reasons) or 'every host may die'}")
    return tuple(host for host in names.HOSTS if host in yes and rig.machines.running(host))


def check_expectations(expectations: Sequence[Expectation]) -> list[Check]:
    """Return one check for each kind of expectation."""
    checks = []
    for name in dict.fromkeys(each.name for each in expectations):
        own = [each for each in expectations if each.name == name]
        problems = [f"trial {each.trial}: {each.seen}" for each in own if not each.held]
        measured = f"{len(own) - len(problems)} of {len(own)} times; last: {own[-1].seen}"
        checks.append(Check.of(name, problems, measured, "always"))
    return checks


def check_answers(answers: Sequence[Answer], inspections: Sequence[Inspection]) -> Check:
    """Check that for each machine that "may die", every disk had a replica on another machine.

    The check ``rpo`` shows that the inspected replicas hold every acknowledged transaction.
    """
    problems: list[str] = []
    for answer in answers:
        found: dict[str, set[str]] = {}
        for each in inspections:
            if each.trial == answer.trial:
                found.setdefault(each.vm, set()).add(each.machine)
        problems += (
            f"trial {answer.trial}: what-if said that {machine} may die, which had the only replica of {vm}"
            for vm, machines in found.items()
            for machine in answer.may_die
            if machines == {machine}
        )
    measured = f"{len(problems)} false among {sum(len(each.may_die) for each in answers)} answers of yes"
    return Check.of("may-die", problems, measured, "none false").needs(answers)


def check_no_restart(found: Sequence[Failover]) -> Check:
    """Check that the guests kept running."""
    findings = [f"{each} was restarted" for each in found if each.ticked_ns is not None]
    return Check.of("no-restart", findings, f"{len(findings)} restarts in {len(found)} trials", "none")
