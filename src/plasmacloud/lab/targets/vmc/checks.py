"""The checks of the VM failover suites, as pure functions of the evidence.

A tick is a numbered write that the test guest makes to its disk and then acknowledges on its console.

The lab reads each disk from outside every 20 ms, and relies on nothing else to tell when and how often a VM ran.

- `rpo`: Every tick that the failed host printed is on the disk from which the VM restarted.
- `one-writer`: Once a VM ticks on another host, its old instance writes nothing. A freeze or a partition tests this
  harder than a power cut, because the old instance survives. After a freeze, guests resume before their supervisors.
- `fenced-first`: The store's revisions show that the old export was closed before the new start was requested.
- `runs-once`: After all hosts return, each VM has one QEMU process, on its owner and with the current generation.
- `others-undisturbed`: The VMs of other hosts keep running without a restart.
- `old-copy-ended`: Old instances are terminated soon after a frozen or partitioned host or keeper returns.
"""

from collections.abc import Iterator
from itertools import pairwise

from plasmacloud.base.process_info import none_runs
from plasmacloud.guests.ticker import find_flaws
from plasmacloud.lab.engine.checks import Case, check_longest
from plasmacloud.lab.targets.vmc.failovers import (
    Evidence,
    Failover,
    acknowledged_ticks,
    boot_of,
    changes_of,
    last_move,
    owner_at,
)
from plasmacloud.lab.targets.vmc.observations import GuestProcess
from plasmacloud.lab.targets.vmc.store_records import DepartureSeen, ExportSeen, OwnerSeen, ReportSeen
from plasmacloud.verify.checks import Check, Verdict, shorten
from plasmacloud.verify.statistics import summarize

STARTING = "starting"


def check_rto(case: Case, found: list[Failover], *, elsewhere: bool = True) -> Check:
    """Check that each VM of the failed host resumed writing in time, on another host if ``elsewhere`` is set."""
    most, median = case.plan.threshold("rto_max_ms"), case.plan.threshold("rto_p50_ms")
    threshold = f"p50 <= {median:g} ms, max <= {most:g} ms"
    problems = []
    for each in found:
        if each.took_ms is None:
            problems.append(f"{each} never resumed writing: {_describe_owner(each.owner)}")
        elif each.owner is None or (elsewhere and each.owner.host == each.before.host):
            problems.append(f"{each} resumed writing, but not on another host: {_describe_owner(each.owner)}")
        elif each.took_ms > most:
            problems.append(f"{each} resumed writing on {each.owner.host} only after {each.took_ms:.0f} ms")
    place = "elsewhere" if elsewhere else "again"
    times = [each.took_ms for each in found if each.took_ms is not None]
    if not times:
        verdict = Verdict.FAIL if problems else Verdict.INCONCLUSIVE
        return Check("rto", verdict, f"no VM wrote {place}", threshold, shorten(problems))
    summary = summarize(times)
    if summary.p50 > median:
        problems.append(f"half of the VMs took longer than {median:g} ms")
    measured = f"p50 {summary.p50:.0f} ms, max {summary.maximum:.0f} ms until a write {place}, n {summary.n}"
    return Check.of("rto", problems, measured, threshold)


def _describe_owner(owner: OwnerSeen | None) -> str:
    if owner is None:
        return "the VM has no owner"
    reason = f" ({owner.reason})" if owner.reason else ""
    return f"generation {owner.generation} is {owner.phase} on {owner.host or 'no host'}{reason}"


def lost_ticks(found: list[Failover], evidence: Evidence) -> list[str]:
    """Return the ticks that were acknowledged on a failed host's console but are missing from the disk."""
    lost = []
    for each in found:
        log = evidence.disks.get((each.trial, each.vm))
        printed = evidence.consoles.get((each.trial, each.vm), ())
        if log is not None:
            other_flaws = find_flaws(log)
            lost += [f"{each}: {flaw}" for flaw in find_flaws(log, printed) if flaw not in other_flaws]
    return lost


def check_rpo(found: list[Failover], evidence: Evidence) -> Check:
    """Check that every acknowledged tick is on the disk that the guest was restarted with."""
    lost = lost_ticks(found, evidence)
    total = len(acknowledged_ticks(evidence.consoles.values()))
    unread = [each for each in found if (each.trial, each.vm) not in evidence.disks]
    silent = [each for each in found if not evidence.consoles.get((each.trial, each.vm))]
    gaps = [f"{each}: its disk was not saved as evidence" for each in unread]
    gaps += [f"{each}: its console on the failed host is empty" for each in silent]
    check = Check.of("rpo", lost, f"{len(lost)} of {total} acknowledged ticks lost", "0 lost")
    return check.needs(found and not gaps, *gaps)


def check_one_writer(found: list[Failover], evidence: Evidence) -> Check:
    """Check that no VM ever had two writers: no tick is skipped, and none of an older boot follows a newer one."""
    problems = []
    for (trial, vm), log in evidence.disks.items():
        problems += [f"trial {trial}: {vm}: {flaw}" for flaw in find_flaws(log)]
    vms = sorted({vm for now in evidence.situations for vm in now.vms})
    seen = 0
    for vm in vms:
        ticks = evidence.ticks.get(vm, [])
        seen += len(ticks)
        problems += [
            f"trial {tick.trial}: {vm}: tick {tick.revision} of boot {boot_of(tick)} came after "
            f"tick {last.revision} of boot {boot_of(last)}"
            for last, tick in pairwise(ticks)
            if boot_of(tick) < boot_of(last) or tick.revision < last.revision
        ]
    kept = sum(len(log.ring) for log in evidence.disks.values())
    measured = f"{len(problems)} contradictions in {seen} observed ticks and {kept} on saved disks"
    check = Check.of("one-writer", problems, measured, "never two instances of a VM")
    return check.needs(seen and evidence.disks and found, "no disk was saved as evidence")


def check_fenced_first(found: list[Failover], evidence: Evidence) -> Check:
    """Check that proof of fencing the old instance was in the store before any host was told to start a new one."""
    problems = [
        [f"{each}: {text}" for text in fence_problems(each, each.owner.generation, evidence)]
        for each in found
        if each.owner is not None and each.ticked_ns is not None
    ]
    findings = [text for of_one_vm in problems for text in of_one_vm]
    started = sum(each.ticked_ns is not None for each in found)
    proven = started - sum(map(bool, problems))
    check = Check.of("fenced-first", findings, f"{proven} of {started} fenced before the restart", "all fenced first")
    return check.needs(found)


def fence_problems(each: Failover, generation: int, evidence: Evidence) -> Iterator[str]:
    """Yield findings that show that the older generation was not fenced before ``generation`` was started."""
    exports = [(change.revision, change.read(ExportSeen)) for change in changes_of(evidence, "exports", each.vm)]
    owners = [(change.revision, change.read(OwnerSeen)) for change in changes_of(evidence, "owners", each.vm)]
    reports = [(change.revision, change.read(ReportSeen)) for change in changes_of(evidence, "reports", each.vm)]
    proof = next(((revision, one) for revision, one in exports if one.generation == generation and one.name), None)
    if proof is None:
        yield f"generation {generation} is running, but no storage server reported the older exports closed"
        return
    proven, export = proof
    old = f".g{each.before.generation}"
    if not any(name.endswith(old) for name in export.closed):
        yield f"the fencing proof for generation {generation} does not list the failed host's export {old}"
    told = [revision for revision, owner in owners if owner.generation == generation and owner.phase == STARTING]
    ran = [revision for revision, report in reports if report.generation == generation]
    if min([*told, *ran], default=proven + 1) <= proven:
        yield f"generation {generation} was started at revision {min([*told, *ran])}, but fenced at {proven}"
    move = last_move(evidence, each.vm, generation)
    if move is None or not move.proof:
        yield f"no record says how generation {generation} was fenced"


def check_generation(found: list[Failover]) -> Check:
    """Check that each failover raised the generation by exactly one, so that no other host tried to start the VM."""
    problems = [
        f"{each}: generation {each.before.generation} became {each.owner.generation}"
        for each in found
        if each.owner is not None and each.ticked_ns is not None and each.owner.generation != each.before.generation + 1
    ]
    check = Check.of("generation", problems, f"{len(found) - len(problems)} of {len(found)} rose by 1", "by 1")
    return check.needs(found)


def check_runs_once(evidence: Evidence) -> Check:
    """Check that each VM finally had exactly one QEMU process, on its owner's host and with its generation."""
    problems, seen = [], 0
    for then in evidence.processes:
        now = next((now for now in evidence.situations if now.trial == then.trial), None)
        for vm in now.vms if now is not None else ():
            mine = [guest for guest in then.found if guest.name.rpartition(".g")[0] == vm]
            seen += len(mine)
            owner = owner_at(evidence, vm, then.at_ns)
            if owner is None or [(guest.host, guest.name) for guest in mine] != [
                (owner.host, f"{vm}.g{owner.generation}")
            ]:
                problems.append(f"trial {then.trial}: {vm}: {_describe_owner(owner)}; found {_processes(mine)}")
    check = Check.of("runs-once", problems, f"{seen} processes in {len(evidence.processes)} scans", "1 per VM")
    return check.needs(seen)


def _processes(guests: list[GuestProcess]) -> str:
    return ", ".join(f"{guest.name} on {guest.host} (process {guest.pid})" for guest in guests) or "no process"


def check_unaffected_vms(case: Case, evidence: Evidence, *, everywhere: bool = False) -> list[Check]:
    """Check that VMs on other hosts kept running without a restart. Without such VMs, there is no check.

    With ``everywhere``, the VMs on the faulted host are checked too.
    """
    problems, seen = [], 0
    closed = {trial.number: trial.closed_ns for trial in case.trials}
    for now in evidence.situations:
        end_ns = closed.get(now.trial)
        for vm, before in now.vms.items():
            if (now.hits(before.host) and not everywhere) or end_ns is None:
                continue
            seen += 1
            last = [tick for tick in evidence.ticks.get(vm, []) if now.at_ns < tick.return_ns <= end_ns]
            owner = owner_at(evidence, vm, end_ns)
            if not last or boot_of(last[-1]) != before.boot or owner is None or owner.generation != before.generation:
                problems.append(f"trial {now.trial}: {vm} on {before.host}: {_describe_owner(owner)}")
    measured = f"{seen - len(problems)} of {seen} kept running"
    return [Check.of("others-undisturbed", problems, measured, "all keep running")] if seen else []


def tick_gaps_ms(
    case: Case, evidence: Evidence, *, everywhere: bool = False, without_copy: bool = False
) -> list[tuple[int, float]]:
    """Return (trial, longest gap between ticks) for each VM on the faulted host, or ``everywhere``.

    ``without_copy`` subtracts the time in which a migration copied the VM's memory from that gap.
    """
    gaps = []
    ends = {trial.number: trial.closed_ns for trial in case.trials}
    for now in evidence.situations:
        end_ns = ends.get(now.trial)
        for vm, before in now.vms.items():
            if (everywhere or now.hits(before.host)) and end_ns is not None:
                seen = [op.return_ns for op in evidence.ticks.get(vm, []) if now.at_ns < op.return_ns <= end_ns]
                moments = [now.at_ns, *seen, end_ns]
                lengths_ms = sorted((later - earlier) / 1e6 for earlier, later in pairwise(moments))
                if without_copy:
                    own = (
                        it for it in evidence.changes if it.of("departures") == vm and now.at_ns < it.at_ns <= end_ns
                    )
                    lengths_ms[-1] -= max(
                        (it.read(DepartureSeen).elapsed_ms for it in own if not it.deleted), default=0
                    )
                gaps.append((now.trial, max(lengths_ms)))
    return gaps


def check_agent_back(case: Case, evidence: Evidence) -> Check:
    """Check that the host's agent was restarted soon after it was killed."""
    times = [(agent.trial, agent.took_ms) for agent in evidence.agents if agent.took_ms is not None]
    never = [agent.trial for agent in evidence.agents if agent.took_ms is None]
    return check_longest("agent-back", times, never, case.plan.threshold("agent_max_ms"))


def check_ticking_on(case: Case, evidence: Evidence) -> Check:
    """Check that no guest's writes stalled for longer than ``gap_max_ms``."""
    return check_longest("ticking-on", tick_gaps_ms(case, evidence), [], case.plan.threshold("gap_max_ms"))


def check_store_back(case: Case, evidence: Evidence) -> Check:
    """Check that every guest resumed automatically soon after the store regained quorum."""
    times = [(back.trial, back.took_ms) for back in evidence.store_back if back.took_ms is not None]
    never = [back.trial for back in evidence.store_back if back.took_ms is None]
    return check_longest("ticking-again", times, never, case.plan.threshold("back_max_ms"))


def check_paused(evidence: Evidence) -> Check:
    """Check that every guest was paused while the store was down, since no other host could know that it runs."""
    problems = [
        f"trial {back.trial}: {vm} kept running without a lease"
        for back in evidence.store_back
        for vm in next((now.vms for now in evidence.situations if now.trial == back.trial), {})
        if vm not in back.stood_still
    ]
    paused = sum(len(back.stood_still) for back in evidence.store_back)
    check = Check.of("paused", problems, f"{paused} paused, {len(problems)} not paused", "all")
    return check.needs(evidence.store_back)


def check_leader_too(evidence: Evidence) -> Check:
    """Check that some trial covered the harder case in which the failed host also led the store."""
    leaders = sum(now.store_leader == now.host for now in evidence.situations)
    controllers = sum(now.controller == now.host for now in evidence.situations)
    verdict = Verdict.PASS if leaders else Verdict.INCONCLUSIVE
    measured = f"{leaders} with the store's leader, {controllers} with the controller, of {len(evidence.situations)}"
    return Check("leader-too", verdict, measured, ">= 1 with the store's leader")


def check_old_copies(case: Case, evidence: Evidence) -> Check:
    """Check that stale instances of failed-over VMs were killed soon after their frozen host resumed."""
    times = [(copy.trial, copy.ended_ms) for copy in evidence.old_copies if copy.ended_ms is not None]
    stayed = [copy.trial for copy in evidence.old_copies if copy.ended_ms is None]
    return check_longest("old-copy-ended", times, stayed, case.plan.threshold("old_copy_max_ms"))


def check_frozen(case: Case) -> Check:
    """Check that every process of the host stayed frozen for longer than the host's lease."""
    lease_ms = case.plan.traits.election_timeout_ms
    thaws = [trial.thawed for trial in case.trials if trial.thawed is not None]
    problems = [
        f"trial {thaw.trial}: frozen for {thaw.frozen_ms:.0f} ms, with thread states {thaw.states_before}"
        for thaw in thaws
        if thaw.frozen_ms <= lease_ms or not none_runs(thaw.states_before)
    ]
    findings = problems if thaws else ["no frozen host was resumed"]
    least = min((thaw.frozen_ms for thaw in thaws), default=0)
    return Check.of(
        "frozen", findings, f"every thread, for {least:.0f} ms or more", f"> {lease_ms} ms", Verdict.INCONCLUSIVE
    )
