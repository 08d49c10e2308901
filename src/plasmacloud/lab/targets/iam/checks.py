"""The checks of the IAM failover suite, as pure functions of the evidence."""

from collections.abc import Iterator

from plasmacloud.lab.engine.checks import Case, check_longest
from plasmacloud.lab.engine.result import DegradedState
from plasmacloud.lab.targets.iam.observations import Entry, Evidence, Revocation, ServiceRequest, State
from plasmacloud.verify.checks import Check
from plasmacloud.verify.history import Op, Outcome


def good_requests(evidence: Evidence) -> Iterator[ServiceRequest]:
    """Yield the requests that the service must admit: from a caller's first admission until it is disabled."""
    ends: dict[str, int] = {}
    for revocation in evidence.revocations:
        if revocation.outcome is not Outcome.FAIL:
            ends.setdefault(revocation.caller, revocation.sent_ns)
    entered: set[str] = set()
    for request in sorted(evidence.requests, key=lambda request: request.sent_ns):
        if request.entry is Entry.LET_IN:
            entered.add(request.caller)
        end_ns = ends.get(request.caller)
        if request.caller in entered and (end_ns is None or request.at_ns < end_ns):
            yield request


def check_let_in(evidence: Evidence) -> Check:
    """Check that no request with a valid token was rejected during any fault."""
    requests = [*good_requests(evidence)]
    away = {state.trial: state.away for state in evidence.states}
    refused = [request for request in requests if request.entry is not Entry.LET_IN]
    findings = [
        f"trial {each.trial} (unavailable: {away.get(each.trial, 'nothing')}): {each.caller}: {each.problem}"
        for each in refused
    ]
    check = Check.of("let-in", findings, f"{len(requests) - len(refused)} of {len(requests)} admitted", "all")
    return check.needs(requests)


def refused_after_ms(evidence: Evidence) -> Iterator[tuple[Revocation, float | None]]:
    """Yield each successful revocation with the time until the user was rejected, or None if they never were."""
    for revocation in evidence.revocations:
        if revocation.outcome is not Outcome.OK:
            continue
        since_ns = revocation.at_ns
        later = [each for each in evidence.requests if each.caller == revocation.caller and each.sent_ns > since_ns]
        let_in_ns = max((each.sent_ns for each in later if each.entry is Entry.LET_IN), default=since_ns)
        refused = [each.at_ns for each in later if each.entry is Entry.REFUSED and each.sent_ns >= let_in_ns]
        yield revocation, (min(refused) - since_ns) / 1e6 if refused else None


def observed_revocations(evidence: Evidence) -> list[tuple[int, float | None]]:
    """Return (trial, time until rejection) for the revocations made while the service could reach the store."""
    deaf = [(state.began_ns, state.mended_ns) for state in evidence.states if state.service_deaf]
    return [
        (revocation.trial, took)
        for revocation, took in refused_after_ms(evidence)
        if not any(began_ns < revocation.at_ns < mended_ns for began_ns, mended_ns in deaf)
    ]


def check_revoked(case: Case, evidence: Evidence) -> Check:
    """Check that a service which can reach the store rejects a disabled user quickly and permanently."""
    found = observed_revocations(evidence)
    times = [(trial, took) for trial, took in found if took is not None]
    never = [trial for trial, took in found if took is None]
    return check_longest("revoked", times, never, case.plan.threshold("revoked_max_ms"))


def check_logins(case: Case, evidence: Evidence) -> Check:
    """Check that password logins succeed whenever an identity server can reach the store."""
    landed = {trial.number: trial.proof.at_ns for trial in case.trials if trial.proof is not None}
    states = [state for state in evidence.states if not state.changes_wait]
    found = [
        (state, login)
        for state in states
        for login in evidence.logins
        if landed.get(state.trial, state.mended_ns) < login.sent_ns < state.mended_ns
    ]
    failed = [(state, login) for state, login in found if login.problem]
    findings = [f"trial {state.trial} (without {state.away}): {one.problem}" for state, one in failed]
    check = Check.of("log-ins", findings, f"{len(found) - len(failed)} of {len(found)} logged in", "all")
    return check.needs(found or not states, "no login was attempted")


def waiting_changes(case: Case, evidence: Evidence) -> Iterator[tuple[State, Op]]:
    """Yield the changes that were sent and answered while no server could accept changes."""
    landed = {trial.number: trial.proof.at_ns for trial in case.trials if trial.proof is not None}
    for state in evidence.states:
        if state.changes_wait:
            for op in case.record.history:
                if landed.get(state.trial, state.mended_ns) < op.invoke_ns and op.return_ns < state.mended_ns:
                    yield state, op


def check_refused_clearly(case: Case, evidence: Evidence) -> Check:
    """Check that a change which cannot be made fails quickly and is reported as not executed."""
    limit_ms = case.plan.threshold("refused_max_ms")
    found = [*waiting_changes(case, evidence)]
    times = [(op.return_ns - op.invoke_ns) / 1e6 for _, op in found]
    problems = [
        f"trial {state.trial} (without {state.away}): {op.key}: {op.outcome.value} after {took:.0f} ms: {op.error}"
        for (state, op), took in zip(found, times, strict=True)
        if op.outcome is not Outcome.FAIL or took > limit_ms
    ]
    measured = f"{len(found) - len(problems)} of {len(found)}, after {max(times, default=0):.0f} ms at most"
    check = Check.of("refused-clearly", problems, measured, f"all not executed, <= {limit_ms:g} ms")
    return check.needs(found or not any(state.changes_wait for state in evidence.states), "no change was attempted")


def taken_again_ms(case: Case, evidence: Evidence) -> list[tuple[int, float]]:
    """Return (trial, outage in ms) for the trials in which some server could still accept changes."""
    waits = {state.trial for state in evidence.states if state.changes_wait}
    return [(outage.trial, outage.gap.length_ms) for outage in case.outages if outage.trial not in waits]


def check_rto(case: Case, evidence: Evidence) -> Check:
    """Check that changes resume quickly after one of several redundant processes fails."""
    return check_longest("rto", taken_again_ms(case, evidence), [], case.plan.threshold("rto_max_ms"))


def back_ms(case: Case, evidence: Evidence, state: State) -> float | None:
    """Return the time from the end of the fault until changes, logins and requests all worked, or None."""
    changes = [op.return_ns for op in case.record.history if _ok(op) and op.invoke_ns > state.mended_ns]
    logins = [each.at_ns for each in evidence.logins if not each.problem and each.sent_ns > state.mended_ns]
    answers = [each.at_ns for each in evidence.requests if _answered(each) and each.sent_ns > state.mended_ns]
    firsts = [min(each, default=None) for each in (changes, logins, answers)]
    known = [first for first in firsts if first is not None]
    return (max(known) - state.mended_ns) / 1e6 if len(known) == len(firsts) else None


def check_back(case: Case, evidence: Evidence) -> Check:
    """Check that everything recovers without intervention after the fault ends."""
    found = [(state.trial, back_ms(case, evidence, state)) for state in evidence.states]
    times = [(trial, took) for trial, took in found if took is not None]
    never = [trial for trial, took in found if took is None]
    return check_longest("back", times, never, case.plan.threshold("back_max_ms"))


def degraded_states(case: Case, evidence: Evidence) -> list[DegradedState]:
    """Summarize what worked during each kind of fault, over all of its trials."""
    return [
        _summary(case, evidence, [state for state in evidence.states if state.fault == fault])
        for fault in dict.fromkeys(state.fault for state in evidence.states)
    ]


def _summary(case: Case, evidence: Evidence, states: list[State]) -> DegradedState:
    def within(sent_ns: int, at_ns: int) -> bool:
        return any(state.began_ns < sent_ns and at_ns < state.mended_ns for state in states)

    requests = [each for each in good_requests(evidence) if within(each.sent_ns, each.at_ns)]
    logins = [each for each in evidence.logins if within(each.sent_ns, each.at_ns)]
    changes = [op for op in case.record.history if within(op.invoke_ns, op.return_ns)]
    revoked = [
        took for each, took in refused_after_ms(evidence) if within(each.sent_ns, each.at_ns) and took is not None
    ]
    back = [took for state in states if (took := back_ms(case, evidence, state)) is not None]
    return DegradedState(
        name=states[0].fault,
        away=states[0].away,
        requests=len(requests),
        let_in=sum(each.entry is Entry.LET_IN for each in requests),
        answered=sum(map(_answered, requests)),
        logins=len(logins),
        logged_in=sum(not each.problem for each in logins),
        changes=len(changes),
        changed=sum(map(_ok, changes)),
        revoked_ms=max(revoked, default=None),
        back_ms=max(back, default=None),
    )


def _ok(op: Op) -> bool:
    return op.outcome is Outcome.OK


def _answered(request: ServiceRequest) -> bool:
    """Return whether the request was both admitted and served without an error."""
    return request.entry is Entry.LET_IN and not request.problem
