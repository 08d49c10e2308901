"""What must hold for those who ask who their callers are. Pure: from the loaded evidence to checks."""

from collections.abc import Iterator

from plasmacloud.lab.engine.checks import Case, bad_if, check_longest
from plasmacloud.lab.engine.result import DegradedState
from plasmacloud.lab.targets.iam.observations import Entry, Evidence, Revocation, ServiceRequest, State
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.history import Op, Outcome


def good_requests(evidence: Evidence) -> Iterator[ServiceRequest]:
    """Those with a token that the service must take: from the caller's first entry on, until he is to be disabled."""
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
    """Nobody with a good token is refused, whatever is away."""
    requests = [*good_requests(evidence)]
    away = {state.trial: state.away for state in evidence.states}
    refused = [request for request in requests if request.entry is not Entry.LET_IN]
    verdict, findings = bad_if(
        f"trial {each.trial} ({away.get(each.trial, 'nothing')} away): {each.caller}: {each.problem}"
        for each in refused
    )
    if verdict is Verdict.PASS and not requests:
        verdict = Verdict.INCONCLUSIVE
    return Check("let-in", verdict, f"{len(requests) - len(refused)} of {len(requests)} let in", "all", findings)


def refused_after_ms(evidence: Evidence) -> Iterator[tuple[Revocation, float | None]]:
    """For each user who was disabled, how long he was still let in; None: to the end."""
    for revocation in evidence.revocations:
        if revocation.outcome is not Outcome.OK:
            continue
        since_ns = revocation.at_ns
        later = [each for each in evidence.requests if each.caller == revocation.caller and each.sent_ns > since_ns]
        let_in_ns = max((each.sent_ns for each in later if each.entry is Entry.LET_IN), default=since_ns)
        refused = [each.at_ns for each in later if each.entry is Entry.REFUSED and each.sent_ns >= let_in_ns]
        yield revocation, (min(refused) - since_ns) / 1e6 if refused else None


def heard_revocations(evidence: Evidence) -> list[tuple[int, float | None]]:
    """The same, with the trial, for those that the service could hear of at once."""
    deaf = [(state.began_ns, state.mended_ns) for state in evidence.states if state.service_deaf]
    return [
        (revocation.trial, took)
        for revocation, took in refused_after_ms(evidence)
        if not any(began_ns < revocation.at_ns < mended_ns for began_ns, mended_ns in deaf)
    ]


def check_revoked(case: Case, evidence: Evidence) -> Check:
    """Who has been disabled is refused soon, and for good, by services that can hear of it."""
    found = heard_revocations(evidence)
    times = [(trial, took) for trial, took in found if took is not None]
    never = [trial for trial, took in found if took is None]
    return check_longest("revoked", times, never, case.plan.threshold("revoked_max_ms"))


def check_logins(case: Case, evidence: Evidence) -> Check:
    """Whoever types his password is let in, unless there is nobody to check it."""
    landed = {trial.number: trial.proof.at_ns for trial in case.trials if trial.proof is not None}
    states = [state for state in evidence.states if not state.changes_wait]
    found = [
        (state, login)
        for state in states
        for login in evidence.logins
        if landed.get(state.trial, state.mended_ns) < login.sent_ns < state.mended_ns
    ]
    failed = [(state, login) for state, login in found if login.problem]
    verdict, findings = bad_if(f"trial {state.trial} (without {state.away}): {one.problem}" for state, one in failed)
    if verdict is Verdict.PASS and not found and states:
        verdict, findings = Verdict.INCONCLUSIVE, ("nobody tried to log in",)
    return Check("log-ins", verdict, f"{len(found) - len(failed)} of {len(found)} logged in", "all", findings)


def waiting_changes(case: Case, evidence: Evidence) -> Iterator[tuple[State, Op]]:
    """Changes that were sent, and answered, while nobody could take them."""
    landed = {trial.number: trial.proof.at_ns for trial in case.trials if trial.proof is not None}
    for state in evidence.states:
        if state.changes_wait:
            for op in case.record.history:
                if landed.get(state.trial, state.mended_ns) < op.invoke_ns and op.return_ns < state.mended_ns:
                    yield state, op


def check_refused_clearly(case: Case, evidence: Evidence) -> Check:
    """Whoever wants to change something while that is impossible is told that it was not done, and soon."""
    limit_ms = case.plan.threshold("refused_max_ms")
    found = [*waiting_changes(case, evidence)]
    times = [(op.return_ns - op.invoke_ns) / 1e6 for _, op in found]
    problems = [
        f"trial {state.trial} (without {state.away}): {op.key}: {op.outcome.value} after {took:.0f} ms: {op.error}"
        for (state, op), took in zip(found, times, strict=True)
        if op.outcome is not Outcome.FAIL or took > limit_ms
    ]
    verdict, findings = bad_if(problems)
    if verdict is Verdict.PASS and not found and any(state.changes_wait for state in evidence.states):
        verdict, findings = Verdict.INCONCLUSIVE, ("nobody tried to change anything",)
    measured = f"{len(found) - len(problems)} of {len(found)}, after {max(times, default=0):.0f} ms at most"
    return Check("refused-clearly", verdict, measured, f"all not executed, <= {limit_ms:g} ms", findings)


def taken_again_ms(case: Case, evidence: Evidence) -> list[tuple[int, float]]:
    """How long no change was taken, where somebody could all the time."""
    waits = {state.trial for state in evidence.states if state.changes_wait}
    return [(outage.trial, outage.gap.length_ms) for outage in case.outages if outage.trial not in waits]


def check_rto(case: Case, evidence: Evidence) -> Check:
    """Where one of several has died, changes go on soon."""
    return check_longest("rto", taken_again_ms(case, evidence), [], case.plan.threshold("rto_max_ms"))


def back_ms(case: Case, evidence: Evidence, state: State) -> float | None:
    """From when the cause was gone until changes, log-ins and answers of the service had worked; None: they had not."""
    changes = [op.return_ns for op in case.record.history if _ok(op) and op.invoke_ns > state.mended_ns]
    logins = [each.at_ns for each in evidence.logins if not each.problem and each.sent_ns > state.mended_ns]
    answers = [each.at_ns for each in evidence.requests if _answered(each) and each.sent_ns > state.mended_ns]
    firsts = [min(each, default=None) for each in (changes, logins, answers)]
    known = [first for first in firsts if first is not None]
    return (max(known) - state.mended_ns) / 1e6 if len(known) == len(firsts) else None


def check_back(case: Case, evidence: Evidence) -> Check:
    """Once the cause is gone, everything works again without anybody's help."""
    found = [(state.trial, back_ms(case, evidence, state)) for state in evidence.states]
    times = [(trial, took) for trial, took in found if took is not None]
    never = [trial for trial, took in found if took is None]
    return check_longest("back", times, never, case.plan.threshold("back_max_ms"))


def degraded_states(case: Case, evidence: Evidence) -> list[DegradedState]:
    """What worked in each state, all trials of one kind together."""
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
    """Not only let in."""
    return request.entry is Entry.LET_IN and not request.problem
