"""The lease checker on small example histories. Times are in milliseconds, and the TTL is two seconds."""

from collections.abc import Sequence

import msgspec
import pytest

from plasmacloud.verify.history import Outcome
from plasmacloud.verify.leases import LeaseCall, LeaseFault, LeaseResult, Step, check_leases, check_lock, keys_of
from plasmacloud.verify.watches import MessageKind, WatchEvent, WatchMessage

MS = 1_000_000


def call(step: Step, at_ms: int, outcome: Outcome = Outcome.OK, *, took_ms: int = 10, over: bool = False) -> LeaseCall:
    ttl_s = 2 if outcome is Outcome.OK and step is not Step.PUT else 0
    return LeaseCall(1, 0, at_ms, step, at_ms * MS, (at_ms + took_ms) * MS, outcome, ttl_s, over)


HELD = [call(Step.GRANT, 0), call(Step.PUT, 10), call(Step.RENEW, 500)]
"""It lasts until 2500 at least and until 2510 at most."""


def judge(
    gone_ms: int | None,
    calls: Sequence[LeaseCall] = HELD,
    *,
    revisions: Sequence[int] = (7, 7, 7),
    takeovers_ms: Sequence[int] = (),
    finished: bool = True,
) -> LeaseResult:
    events = tuple(WatchEvent(key, None, revision) for key, revision in zip(keys_of(0), revisions, strict=False))
    heard = [WatchMessage(0, 1, "n1", gone_ms * MS, MessageKind.EVENTS, events=events)] if gone_ms is not None else []
    return check_leases(calls, heard, [at_ms * MS for at_ms in takeovers_ms], finished=finished)


def faults(result: LeaseResult) -> list[LeaseFault]:
    return [finding.fault for finding in result.findings]


def test_keys_deleted_together_after_expiry_give_no_finding() -> None:
    result = judge(2900)
    assert result.findings == []
    assert (result.held, result.ended, result.renewed) == (1, 1, 1)
    assert result.late_ms == [(1, 390)]


@pytest.mark.parametrize(("gone_ms", "found"), [(2499, [LeaseFault.EARLY]), (2500, [])])
def test_keys_deleted_before_the_renewed_ttl_ends_are_reported(gone_ms: int, found: list[LeaseFault]) -> None:
    assert faults(judge(gone_ms)) == found


def test_an_unanswered_renewal_may_or_may_not_extend_the_lease() -> None:
    unanswered = [*HELD, call(Step.RENEW, 1000, Outcome.INFO, took_ms=500)]
    assert faults(judge(2600, unanswered)) == []
    assert judge(3600, unanswered).late_ms == [(1, 100)]


def test_a_new_leader_gives_a_lease_its_whole_time_again() -> None:
    assert judge(4000).late_ms == [(1, 1490)]
    taken_over = judge(4000, takeovers_ms=[1900, 4100])
    assert (taken_over.late_ms, taken_over.overtime_ms) == ([(1, 100)], [(1, 1490)])


def test_a_renewal_refused_before_expiry_is_reported_as_early() -> None:
    told = [*HELD, call(Step.RENEW, 2000, Outcome.INFO, over=True)]
    assert faults(judge(2600, told)) == [LeaseFault.EARLY]
    told = [*HELD, call(Step.RENEW, 2600, Outcome.INFO, over=True)]
    assert faults(judge(2600, told)) == []


@pytest.mark.parametrize("revisions", [(7, 7, 8), (7, 7)])
def test_keys_not_deleted_in_one_revision_are_reported(revisions: tuple[int, ...]) -> None:
    assert faults(judge(2600, revisions=revisions)) == [LeaseFault.APART]


def test_keys_that_never_expire_are_reported_after_a_finished_run() -> None:
    assert faults(judge(None)) == [LeaseFault.NEVER]
    assert faults(judge(None, finished=False)) == []


def test_a_lease_that_never_had_keys_is_not_judged() -> None:
    assert judge(None, [call(Step.GRANT, 0), call(Step.PUT, 10, Outcome.FAIL)]).held == 0


def test_the_lock_has_one_holder_at_a_time() -> None:
    def locked(holder: int, at_ms: int, token: int) -> list[LeaseCall]:
        """Granted 500 ms before."""
        made = [call(Step.GRANT, at_ms - 500), msgspec.structs.replace(call(Step.LOCK, at_ms), ttl_s=0, token=token)]
        return [msgspec.structs.replace(each, client=holder) for each in made]

    assert check_lock([*locked(1, 1000, 7), *locked(2, 2600, 9)]) == (2, [])
    taken, (early,) = check_lock([*locked(1, 1000, 7), *locked(2, 2400, 9)])
    assert (taken, early) == (2, "lease 2 got the lock at least 90 ms before lease 1 expired")
    _, (same,) = check_lock([*locked(1, 1000, 7), *locked(2, 2600, 7)])
    assert "the same token 7" in same
