"""The checks of the IAM suite, on good and defective records of a store outage."""

import json
from pathlib import Path

import msgspec
from lab_handmade import MS, plan

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.recorder import Record
from plasmacloud.lab.engine.result import DegradedState
from plasmacloud.lab.evaluation import judge_record
from plasmacloud.lab.registry.suites import SUITES
from plasmacloud.lab.targets.iam import observations
from plasmacloud.lab.targets.iam.observations import Entry, Evidence, LoginAttempt, Revocation, ServiceRequest, State
from plasmacloud.lab.targets.iam.scenarios import IamAskingService, IamFailover
from plasmacloud.lab.targets.iam.table import render_states
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.events import CaughtUp, FaultInjected, FaultProof, ServiceResumed, TrialBegan, WindowClosed
from plasmacloud.verify.files import encode_lines
from plasmacloud.verify.history import Op, Outcome
from plasmacloud.verify.observations import KeyRecord, Reading

FAULT_MS, MENDED_MS, END_MS = 1000, 5000, 7000
LEAVER = "disabled-in-1"


def change(at_ms: int, outcome: Outcome = Outcome.OK, took_ms: int = 20) -> Op:
    return Op(
        trial=1,
        client=0,
        seq=at_ms,
        node="iam1",
        key=f"lab-001-00-{at_ms:05d}",
        value=f"v{at_ms}",
        invoke_ns=at_ms * MS,
        return_ns=(at_ms + took_ms) * MS,
        outcome=outcome,
        revision=int(outcome is Outcome.OK),
        error="" if outcome is Outcome.OK else "store-unavailable: no leader",
    )


def request(at_ms: int, entry: Entry = Entry.LET_IN, caller: str = "machine-1", problem: str = "") -> ServiceRequest:
    return ServiceRequest(1, caller, at_ms * MS, (at_ms + 5) * MS, entry, problem)


def record() -> Record:
    """Return a record in which changes are refused during the store outage and accepted before and after it."""
    away = range(1100, MENDED_MS, 100)
    history = [change(at, Outcome.FAIL if at in away else Outcome.OK) for at in range(0, END_MS, 100)]
    held = [KeyRecord(op.key, op.value, 1, 1, 1) for op in history if op.outcome is Outcome.OK]
    events = [
        TrialBegan(at_ns=0, trial=1, leader="n1", leader_member=0, term=0),
        FaultInjected(at_ns=FAULT_MS * MS, trial=1, fault="store-lost", nodes=("n1", "n2")),
        FaultProof(at_ns=(FAULT_MS + 50) * MS, trial=1, fault="store-lost", landed=True, evidence="seen"),
        ServiceResumed(at_ns=6000 * MS, trial=1, ok=True, waited_ms=1000),
        WindowClosed(at_ns=6500 * MS, trial=1),
        CaughtUp(at_ns=6600 * MS, trial=1, ok=True, revision=1, waited_ms=1600),
    ]
    settings = msgspec.structs.replace(
        plan(), scenario=IamFailover.name, target="iam", trials=1, thresholds=dict(IamFailover.thresholds)
    )
    reading = Reading("final", "lab-", 0, (END_MS + 100) * MS, {"iam1": held, "iam2": held}, {})
    return Record(plan=settings, events=events, history=history, statuses=[], readings=[reading])


def evidence() -> Evidence:
    """Return the evidence of one authorized user, and of one who is disabled after the outage."""
    leaver = [request(at, caller=LEAVER) for at in range(0, 6000, 50)]
    leaver += [request(at, Entry.REFUSED, LEAVER, "401") for at in range(6100, 6500, 50)]
    return Evidence(
        requests=[*(request(at) for at in range(0, END_MS, 100)), *leaver],
        logins=[LoginAttempt(1, at * MS, (at + 200) * MS) for at in (200, 5200, 6200)],
        revocations=[
            Revocation(1, LEAVER, 1200 * MS, 2200 * MS, Outcome.FAIL, "store-unavailable"),
            Revocation(1, LEAVER, 5980 * MS, 6000 * MS, Outcome.OK),
        ],
        states=[State(1, "store-lost", "the store", FAULT_MS * MS, MENDED_MS * MS, True, True)],
    )


def judged(directory: Path, record: Record, evidence: Evidence) -> dict[str, Verdict]:
    directory.mkdir(exist_ok=True)
    for name, found in (
        (observations.REQUESTS, evidence.requests),
        (observations.LOGINS, evidence.logins),
        (observations.REVOCATIONS, evidence.revocations),
        (observations.STATES, evidence.states),
    ):
        (directory / name).write_bytes(encode_lines(found))
    return {check.name: check.verdict for check in judge_record(record, directory).checks}


def failed(verdicts: dict[str, Verdict]) -> set[str]:
    return {name for name, verdict in verdicts.items() if verdict is Verdict.FAIL}


def test_a_clean_recovery_from_a_store_outage_fails_no_check(tmp_path: Path) -> None:
    verdicts = judged(tmp_path, record(), evidence())
    # Nothing but the store was away here, so nobody can say how long changes pause where they are possible.
    assert {name for name, verdict in verdicts.items() if verdict is Verdict.INCONCLUSIVE} == {"rto"}
    assert not failed(verdicts)


def test_a_single_refusal_of_a_valid_token_fails(tmp_path: Path) -> None:
    right = evidence()
    for entry in (Entry.REFUSED, Entry.SILENT):
        wrong = [*right.requests, request(3333, entry, problem="503 identities-stale")]
        assert failed(judged(tmp_path, record(), msgspec.structs.replace(right, requests=wrong))) == {"let-in"}


def test_accepting_a_disabled_user_fails(tmp_path: Path) -> None:
    right = evidence()
    wrong = [*right.requests, request(8000, caller=LEAVER), request(8050, Entry.REFUSED, LEAVER)]
    one = State(1, "store-leader-killed", "the store's leader", FAULT_MS * MS, MENDED_MS * MS)
    connected = msgspec.structs.replace(right, requests=wrong, states=[one])
    assert "revoked" in failed(judged(tmp_path, record(), connected))


def test_a_change_that_is_not_clearly_refused_during_an_outage_fails(tmp_path: Path) -> None:
    right = record()
    for wrong in (change(3333, Outcome.INFO), change(1200, Outcome.FAIL, took_ms=3700), change(3334)):
        history = [op for op in right.history if op.key != wrong.key]
        changed = msgspec.structs.replace(right, history=[*history, wrong])
        assert "refused-clearly" in failed(
            judged(tmp_path, msgspec.structs.replace(changed, plan=with_limit(changed, 3000)), evidence())
        )


def with_limit(record: Record, refused_max_ms: float) -> object:
    """The plan with another limit."""
    thresholds = {**record.plan.thresholds, "refused_max_ms": refused_max_ms}
    return msgspec.structs.replace(record.plan, thresholds=thresholds)


def test_logins_must_succeed_while_an_identity_server_runs(tmp_path: Path) -> None:
    one = State(1, "server-killed", "one identity server", FAULT_MS * MS, MENDED_MS * MS)
    right = msgspec.structs.replace(evidence(), states=[one])
    for problem, expected in (("", Verdict.PASS), ("no answer within 5 s", Verdict.FAIL)):
        tried = [*right.logins, LoginAttempt(1, 2000 * MS, 2200 * MS, problem)]
        assert judged(tmp_path, record(), msgspec.structs.replace(right, logins=tried))["log-ins"] is expected


def test_a_lost_acknowledged_change_fails(tmp_path: Path) -> None:
    right = record()
    (reading,) = right.readings
    gone = msgspec.structs.replace(reading, nodes={**reading.nodes, "iam2": reading.nodes["iam2"][1:]})
    assert failed(judged(tmp_path, msgspec.structs.replace(right, readings=[gone]), evidence())) == {"rpo"}


def test_logins_that_do_not_resume_after_the_fault_fail(tmp_path: Path) -> None:
    right = evidence()
    silent = msgspec.structs.replace(right, logins=right.logins[:1])
    assert failed(judged(tmp_path, record(), silent)) == {"back"}


def test_the_report_counts_successful_requests_in_each_degraded_state(tmp_path: Path) -> None:
    judged(tmp_path, record(), evidence())
    (state,) = IamFailover().degraded(Case(record()), tmp_path)
    assert (state.away, state.requests, state.let_in, state.changes, state.changed) == ("the store", 118, 118, 39, 0)
    assert state.back_ms == 400, "the log-in was the last to work"
    said = render_states([state])
    assert said.splitlines()[2] == "| the store | all 118 accepted | none of 39 | cannot be disabled | after 0.4 s |"
    report = json.loads(msgspec.json.encode([state]))
    assert msgspec.convert(report, list[DegradedState]) == [state]


def test_both_iam_suites_are_registered() -> None:
    for suite in (IamFailover(), IamAskingService()):
        assert SUITES[suite.name].must_hold == suite.must_hold
