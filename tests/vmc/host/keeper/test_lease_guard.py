"""The lease guard stops guests before another host may start them: examples and property tests."""

import math

from hypothesis import given, settings
from hypothesis import strategies as st

from plasmacloud.vmc.host.keeper.lease_guard import FenceActions, GuardTimes, HeldLease, LeaseGuard

TTL_S = 3.0
TIMES = GuardTimes(pause_before_s=0.75, freeze_before_s=0.2)


def guard_with(vm: str = "web") -> LeaseGuard:
    """Time 0: lease 1 was just renewed, and a guest runs."""
    guard = LeaseGuard(TIMES)
    assert guard.check(0.0, HeldLease(1, TTL_S)) == FenceActions()
    guard.set_running(vm)
    return guard


def test_pause_and_freeze_margins_are_derived_from_the_lease_ttl() -> None:
    assert GuardTimes.of(3.0) == GuardTimes(pause_before_s=0.75, freeze_before_s=0.2)


def test_guests_are_paused_before_the_lease_ends_and_frozen_when_they_do_not_answer() -> None:
    guard = guard_with()
    lease = HeldLease(1, TTL_S)
    assert guard.wake_at() == 2.25
    assert guard.check(2.2, lease) == FenceActions()
    assert guard.check(2.25, lease) == FenceActions(pause=("web",))
    assert not guard.may_run
    assert guard.wake_at() == 2.8
    assert guard.check(2.79, lease) == FenceActions()
    assert guard.check(2.8, lease) == FenceActions(freeze=("web",))
    assert guard.wake_at() == math.inf


def test_a_paused_guest_is_not_frozen() -> None:
    guard = guard_with()
    guard.check(2.25, HeldLease(1, TTL_S))
    guard.set_stopped("web")
    assert guard.check(10.0, None) == FenceActions()


def test_a_revoked_lease_pauses_guests_at_once() -> None:
    guard = guard_with()
    assert guard.check(0.1, None) == FenceActions(pause=("web",))


def test_an_unrelated_new_lease_counts_as_a_gap_and_pauses_guests() -> None:
    guard = guard_with()
    epoch = guard.epoch
    assert guard.check(0.5, HeldLease(2, 3.5)) == FenceActions(pause=("web",))
    assert guard.check(0.6, HeldLease(2, 3.5)) == FenceActions()
    assert guard.may_run
    assert guard.epoch == epoch + 1
    assert guard.check(1.05, HeldLease(2, 3.5)) == FenceActions(freeze=("web",)), (
        "it never answered; its time has passed"
    )


def test_a_late_renewal_cancels_the_freeze_of_a_guest_that_has_not_paused_yet() -> None:
    guard = guard_with()
    assert guard.check(2.3, HeldLease(1, TTL_S)) == FenceActions(pause=("web",))
    assert guard.check(2.4, HeldLease(1, 5.3)) == FenceActions()
    assert guard.check(4.0, HeldLease(1, 5.3)) == FenceActions()
    assert guard.check(4.6, HeldLease(1, 5.3)) == FenceActions(pause=("web",)), "told again the next time"


def test_after_a_freeze_guests_are_paused_first_and_get_time_to_answer() -> None:
    guard = guard_with()
    assert guard.check(60.0, HeldLease(1, TTL_S)) == FenceActions(pause=("web",))
    assert guard.wake_at() == 60.55
    assert guard.check(60.55, None) == FenceActions(freeze=("web",))


def test_a_guest_that_is_resumed_without_a_lease_is_paused() -> None:
    guard = LeaseGuard(TIMES)
    guard.set_running("web")
    assert guard.check(1.0, None) == FenceActions(pause=("web",))


def test_a_seamless_lease_change_pauses_no_guest() -> None:
    guard = guard_with()
    epoch = guard.epoch
    assert guard.check(2.2, HeldLease(2, 5.0, follows=1)) == FenceActions()
    assert guard.check(4.0, HeldLease(2, 5.0, follows=1)) == FenceActions()
    assert guard.epoch == epoch
    assert guard.check(4.1, HeldLease(4, 7.0, follows=3)) == FenceActions(pause=("web",))


def test_a_guard_inherits_the_deadlines_of_its_predecessor() -> None:
    guard = LeaseGuard(TIMES)
    guard.inherit(HeldLease(1, TTL_S), epoch=7, since_s=-9.0, running=["web"])
    assert guard.check(2.2, HeldLease(1, TTL_S)) == FenceActions()
    assert (guard.epoch, guard.since_s, guard.running) == (7, -9.0, ("web",))
    assert guard.check(2.25, HeldLease(1, TTL_S)) == FenceActions(pause=("web",))


GRACE_S = TIMES.pause_before_s - TIMES.freeze_before_s
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("sleep"), st.floats(0.001, 0.1)),
        st.tuples(st.just("freeze"), st.floats(0.2, 10.0)),
        st.tuples(st.just("renew"), st.floats(0.0, 2.9)),  # how long the answer took
        st.tuples(st.sampled_from(["grant", "follow", "lose"]), st.just(0.0)),
        st.tuples(st.sampled_from(["run", "stand"]), st.integers(0, 2)),
    ),
    max_size=120,
)


@settings(max_examples=400)
@given(STEPS)
def test_no_guest_runs_past_the_lease(steps: list[tuple[str, float]]) -> None:
    """Every running guest has a valid lease or has just been asked to stop."""
    guard = LeaseGuard(TIMES)
    now_s, woke_s, number = 0.0, 0.0, 0
    lease: HeldLease | None = None
    lasts_until_s = 0.0  # of the last lease under which guests could run
    running: set[str] = set()
    told: set[str] = set()
    for step, value in steps:
        match step:
            case "sleep":
                now_s += value
            case "freeze":
                now_s += value
                woke_s = now_s
            case "renew" if lease is not None and now_s < lease.valid_until_s:
                lease = HeldLease(lease.id, max(lease.valid_until_s, now_s - value + TTL_S))
            case "grant":
                number += 1
                lease = HeldLease(number, now_s + TTL_S)
            case "follow" if lease is not None and now_s < lease.valid_until_s:
                number += 1
                lease = HeldLease(number, now_s + TTL_S, follows=lease.id)
            case "lose":
                lease = None
            case "run" if guard.may_run:
                guard.set_running(f"vm{value}")
                running.add(f"vm{value}")
            case "stand":
                guard.set_stopped(f"vm{value}")
                running.discard(f"vm{value}")
        epoch, could_run = guard.epoch, guard.may_run
        due = guard.check(now_s, lease)
        told = (told | set(due.pause)) & running
        running -= set(due.freeze)
        if guard.may_run:
            assert lease is not None
            assert now_s < lease.valid_until_s - TIMES.pause_before_s
            lasts_until_s = lease.valid_until_s
        else:
            assert running <= told
            assert not running or now_s < max(lasts_until_s - TIMES.freeze_before_s, woke_s + GRACE_S)
        assert set(due.pause) <= running | set(due.freeze)
        assert guard.epoch == epoch + (guard.may_run and not could_run)
