"""Lease expiry. All times are seconds on the leader's clock, which the tests control."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.chainfire.leases.idle_leases import IdleLeases
from plasmacloud.chainfire.leases.lessor import MAX_ENDING, LeaseClock, Lessor
from plasmacloud.chainfire.mvcc.lease_table import LeaseTable


@pytest.fixture
def table() -> LeaseTable:
    table = LeaseTable()
    table.grant(7, 10, 1)
    return table


def expired_ids(lessor: Lessor, now: float) -> list[int]:
    """Return the IDs of the expired leases."""
    return [lease.id for lease in lessor.expired(now)]


def test_an_unrenewed_lease_expires_after_its_ttl(table: LeaseTable) -> None:
    lessor = Lessor(table, now=100.0)
    assert lessor.remaining_s(7, 104.0) == 6.0
    assert lessor.expired(109.9) == []
    assert expired_ids(lessor, 110.0) == [7]
    assert lessor.expired(110.0) == [], "an expiry must be reported only once"


def test_a_renewal_restores_the_full_ttl(table: LeaseTable) -> None:
    lessor = Lessor(table, now=100.0)
    lessor.renew(7, 108.0)
    assert lessor.expired(117.9) == []
    assert expired_ids(lessor, 118.0) == [7]


def test_a_new_leader_restarts_the_full_ttl(table: LeaseTable) -> None:
    """The new leader does not know which renewals its predecessor confirmed."""
    Lessor(table, now=100.0).renew(7, 109.0)
    assert Lessor(table, now=109.5).remaining_s(7, 109.5) == 10.0


def test_the_ttl_of_a_new_lease_starts_when_the_leader_sees_it(table: LeaseTable) -> None:
    lessor = Lessor(table, now=100.0)
    table.grant(8, 5, 1)
    assert lessor.expired(106.0) == []
    assert expired_ids(lessor, 111.0) == [7, 8]


def test_a_renewal_does_not_save_a_lease_whose_expiry_is_in_progress(table: LeaseTable) -> None:
    lessor = Lessor(table, now=0.0)
    assert expired_ids(lessor, 10.0) == [7]
    lessor.renew(7, 10.1)
    assert lessor.is_ending(7)
    assert lessor.remaining_s(7, 10.1) == 0.0


def test_after_a_cancelled_expiry_a_lease_can_be_renewed_or_expire_again(table: LeaseTable) -> None:
    lessor = Lessor(table, now=0.0)
    (lease,) = lessor.expired(10.0)
    lessor.cancel_expiry(lease)
    assert not lessor.is_ending(7)
    assert expired_ids(lessor, 10.1) == [7]
    lessor.cancel_expiry(lease)
    lessor.renew(7, 10.2)
    assert lessor.expired(20.0) == []


def test_a_reused_lease_id_does_not_inherit_the_earlier_expiry(table: LeaseTable) -> None:
    lessor = Lessor(table, now=0.0)
    assert expired_ids(lessor, 10.0) == [7]
    table.forget(7)
    table.grant(7, 10, 2)
    assert not lessor.is_ending(7)
    assert lessor.expired(19.0) == []
    assert expired_ids(lessor, 30.0) == [7]


def test_the_number_of_concurrent_expiries_is_limited() -> None:
    """The limit lets client requests run in between."""
    table = LeaseTable()
    for lease in range(1, 2 * MAX_ENDING):
        table.grant(lease, 1, 1)
    lessor = Lessor(table, now=0.0)
    first = lessor.expired(1.0)
    assert len(first) == MAX_ENDING
    assert lessor.expired(2.0) == []
    for lease in first:
        table.forget(lease.id)
    assert len(lessor.expired(2.0)) == MAX_ENDING - 1


def test_revoked_leases_leak_no_memory() -> None:
    table = LeaseTable()
    lessor = Lessor(table, now=0.0)
    for lease in range(1, 10_000):
        table.grant(lease, 1_000_000, 1)
        lessor.follow(0.0)
        table.forget(lease)
    assert len(lessor._due) < 2_000
    assert len(lessor._terms) < 2_000


def test_expired_leases_leak_no_memory() -> None:
    table = LeaseTable()
    lessor = Lessor(table, now=0.0)
    for number in range(1, 100):
        table.grant(number, 1, number)
        assert expired_ids(lessor, 2.0 * number) == []
        assert expired_ids(lessor, 2.0 * number + 1.0) == [number]
        table.forget(number)
    assert expired_ids(lessor, 1000.0) == []
    assert not lessor._terms


def test_an_occasional_long_pause_counts_as_half_a_second() -> None:
    clock = LeaseClock(0.05, now=0.0)
    assert clock.tick(0.05) == pytest.approx(0.05)
    assert clock.tick(60.0) == pytest.approx(0.55)
    for step in range(1, 202):
        clock.tick(60.0 + step * 0.05)
    assert clock.tick(200.0) == pytest.approx(11.1)


@pytest.mark.parametrize("pause_s", [0.15, 0.3, 0.6, 2.0])
def test_a_repeatedly_paused_leader_expires_a_lease_at_most_four_pauses_late(pause_s: float) -> None:
    table = LeaseTable()
    table.grant(1, 5, 1)
    clock, now = LeaseClock(0.05, now=0.0), 0.0
    lessor = Lessor(table, 0.0)
    while not lessor.expired(clock.tick(now), clock.settled_s):
        now += pause_s
    assert 5 <= now <= 5 + 4 * pause_s


def test_renewals_that_waited_during_a_pause_are_read_before_anything_expires() -> None:
    table = LeaseTable()
    table.grant(1, 1, 1)
    clock, lessor = LeaseClock(0.5, now=0.0), Lessor(table, 0.0)
    for now in (0.5, 2.0, 2.1):
        assert not lessor.expired(clock.tick(now), clock.settled_s)
    assert lessor.expired(clock.tick(2.2), clock.settled_s)


def test_a_new_leader_continues_the_countdown_of_idle_leases_only() -> None:
    table = LeaseTable()
    for lease_id in (1, 2, 3, 4):
        table.grant(lease_id, 100, lease_id)
    old, follower = Lessor(table, 0.0), IdleLeases(table, 0.5, 0.0)
    old.renew(4, 9.0)
    follower.record(3, old.mark_idle(10.0))
    assert [old.is_marked(lease_id) for lease_id in (1, 2, 3, 4)] == [True, True, True, False]
    follower.record(3, old.withdraw([2]))
    for now in range(1, 41):
        follower.tick(now, has_leader=now <= 31)
    assert not list(follower.left_by(4)), "the leader of term 4 may have renewed them"
    new = Lessor(table, 500.0)
    new.renew(3, 500.0)
    new.inherit(follower.left_by(3), 500.0)
    assert [new.remaining_s(lease_id, 500.0) for lease_id in (1, 2, 3, 4)] == [60, 100, 100, 100]
    assert new.mark_idle(500.0) == [(1, 1, 40_000)], "the next leader learns it too"


def test_a_lease_stays_marked_until_the_withdrawal_is_known_to_be_executed() -> None:
    table = LeaseTable()
    table.grant(1, 4, 1)
    lessor = Lessor(table, 0.0)
    assert lessor.mark_idle(2.0)
    lessor.renew(1, 3.0)
    for executed in (False, True):
        assert lessor.is_marked(1)
        withdrawals = lessor.withdraw([1])
        assert (withdrawals, lessor.withdraw([1])) == ([(1, 1, 0)], [])
        lessor.withdrawn(withdrawals, executed=executed)
    assert not lessor.is_marked(1)
    assert (lessor.mark_idle(4.9), lessor.mark_idle(5.0)) == ([], [(1, 1, 2000)])


@given(st.lists(st.tuples(st.floats(0, 3), st.booleans()), max_size=50))
def test_the_lease_clock_is_monotonic_and_never_runs_faster_than_real_time(steps: list[tuple[float, bool]]) -> None:
    """A deadline on this clock therefore never passes early."""
    clock, now = LeaseClock(0.05, now=0.0), 0.0
    readings = [(0.0, 0.0)]
    for passed_s, ticks in steps:
        now += passed_s
        readings.append((now, clock.tick(now) if ticks else clock.read(now)))
    for at, (then, showed) in enumerate(readings):
        for later, shows in readings[at:]:
            assert shows - showed + 1e-9 >= 0.0
            assert shows - showed <= later - then + 1e-9


STEPS = st.lists(
    st.tuples(st.floats(0.0, 4.0), st.sampled_from(["grant", "renew", "forget", "look"]), st.integers(1, 3)),
    max_size=60,
)


@given(STEPS)
def test_no_lease_expires_before_its_ttl(steps: list[tuple[float, str, int]]) -> None:
    """The oracle records only when each lease was last granted or renewed."""
    table = LeaseTable()
    lessor = Lessor(table, now=0.0)
    alive_since: dict[int, float] = {}
    now = 0.0
    for passed_s, what, lease in steps:
        now += passed_s
        if what == "grant" and lease not in table:
            table.grant(lease, lease, 1)
            alive_since[lease] = now
        elif what == "renew" and lease in table:
            lessor.renew(lease, now)
            alive_since[lease] = now
        elif what == "forget" and lease in table:
            table.forget(lease)
        for over in expired_ids(lessor, now) if what == "look" else []:
            assert now >= alive_since[over] + over
            table.forget(over)
    lessor.follow(now)
    assert set(expired_ids(lessor, now + 10.0)) == {lease.id for lease in table}, "every lease must expire eventually"


def test_a_reused_lease_id_inherits_neither_the_idle_time_nor_a_late_withdrawal(table: LeaseTable) -> None:
    lessor, (earlier,) = Lessor(table, now=0.0), table
    table.forget(7)
    table.grant(7, 10, 2)
    assert lessor.remaining_s(7, 5.0) == 10.0
    lessor.inherit([(earlier, 9.0)], 5.0)
    assert lessor.remaining_s(7, 5.0) == 10.0
    assert lessor.mark_idle(14.0)
    lessor.withdrawn([(7, earlier.granted_at, 0)], executed=True)
    assert lessor.is_marked(7)
