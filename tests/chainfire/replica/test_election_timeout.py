"""Election timeouts that follow the network and the disk, and nothing else."""

import random
from collections.abc import Callable

from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.chainfire.replica.election_timeout import MAX_FACTOR, ROUND_TRIPS, STEP, SYNCS, ElectionTiming

KEEPALIVE_S = 0.25
BEAT_S = 0.1
MS = 0.001


class Site:
    """This member with two others, tick by tick: pings leave evenly, answers come when the network lets them.

    Who stands still answers, or takes notice, only afterwards, all at once.
    """

    def __init__(
        self,
        election_timeout_s: float = 0.3,
        *,
        trip: Callable[[int], float] = lambda _member: 0.5 * MS,
        sync_s: float = 2 * MS,
        leader: int = 2,
        members: int = 3,
    ) -> None:
        self.timing = ElectionTiming(election_timeout_s, keepalive_s=KEEPALIVE_S, beat_s=BEAT_S)
        self.trip = trip
        self.sync_s = sync_s
        self.writes_per_s = 20.0
        self.leader = leader
        self.members = members
        self.now = 100.0
        self.factors: list[float] = []
        self._answers: list[tuple[float, float, int]] = []  # (when it arrives, when it was sent, by whom)
        self._next_ping = self._next_beat = self.now
        self._syncs, self._sync_seconds = 0.0, 0.0

    @property
    def others(self) -> range:
        return range(2, self.members + 1)

    def run(self, seconds: float, *, frozen: tuple[int, ...] = ()) -> float:
        """Time passes; the ``frozen`` members answer at the end of it. Returns the last factor."""
        until = self.now + seconds
        while self.now < until:
            self.now = min(until, self.now + 0.01)
            if self.now >= self._next_ping:
                self._next_ping += KEEPALIVE_S
                for member in self.others:
                    arrives = self.now + self.trip(member)
                    self._answers.append((max(arrives, until) if member in frozen else arrives, self.now, member))
            self._syncs += 0.01 * self.writes_per_s
            self._sync_seconds += 0.01 * self.writes_per_s * self.sync_s
            self.receive()
            if self.now >= self._next_beat:
                self._next_beat += BEAT_S
                self.beat()
        return self.factors[-1]

    def receive(self) -> None:
        arrived = sorted(answer for answer in self._answers if answer[0] <= self.now)
        self._answers = [answer for answer in self._answers if answer[0] > self.now]
        for _, sent, member in arrived:
            self.timing.round_trip(member, self.now, self.now - sent)

    def stand_still(self, seconds: float) -> None:
        """SIGSTOP and SIGCONT of this member: pings left before wait in the socket, a sync does not return."""
        self.now += seconds
        self._sync_seconds += seconds
        self._syncs += 1
        self.receive()  # what the kernel holds is read before any timer runs
        self._next_ping, self._next_beat = self.now + KEEPALIVE_S, self.now + BEAT_S
        self.beat()

    def beat(self) -> None:
        voters = self.members
        factor = self.timing.observe(
            self.now,
            others=self.others,
            quorum=voters // 2 + 1,
            leader=self.leader,
            syncs=int(self._syncs),
            sync_seconds=self._sync_seconds,
        )
        self.factors.append(factor)


def test_in_a_machine_room_nothing_is_raised() -> None:
    site = Site()
    site.run(60)
    assert set(site.factors) == {1.0}


def test_a_slow_network_raises_the_timeout_within_seconds_and_to_what_it_asks_for() -> None:
    site = Site(trip=lambda _: 80 * MS, sync_s=1 * MS)
    assert site.run(5) > 1.0
    factor = site.run(10)
    assert 0.3 * factor >= ROUND_TRIPS * 0.08
    assert 0.3 * (factor - STEP) < ROUND_TRIPS * 0.09 + SYNCS * 0.001, "answers are seen up to a tick later"
    assert site.run(30) in (factor, factor + STEP), "and stays there"


def test_a_slow_disk_raises_the_timeout() -> None:
    site = Site(sync_s=200 * MS)
    assert 0.3 * site.run(10) >= SYNCS * 0.2


def test_one_hanging_sync_raises_nothing() -> None:
    site = Site()
    site.run(10)
    site._sync_seconds += 3.0
    site.run(20)
    assert set(site.factors) == {1.0}


def test_a_leader_that_was_frozen_is_no_slow_network() -> None:
    """The case that had this taken out once: it was frozen, came back, and its late answers were averaged for ever."""
    site = Site()
    site.run(10)
    for _ in range(20):
        site.run(0.9, frozen=(2,))
        site.run(3)
    assert set(site.factors) == {1.0}


def test_frozen_for_a_moment_again_and_again_is_no_slow_network_either() -> None:
    """Each time too short to be seen as a silence: it is the median that does not mind."""
    site = Site()
    site.run(10)
    for _ in range(40):
        site.run(0.3, frozen=(2, 3))
        site.run(0.7)
    assert set(site.factors) == {1.0}


def test_a_frozen_member_that_stays_frozen_raises_nothing() -> None:
    site = Site()
    site.run(10)
    site.run(30, frozen=(2,))
    site.run(10)
    assert set(site.factors) == {1.0}


@given(st.lists(st.tuples(st.floats(0.05, 20), st.floats(0.3, 5)), min_size=1, max_size=12))
def test_standing_still_oneself_is_no_slow_network_and_no_slow_disk(naps: list[tuple[float, float]]) -> None:
    site = Site()
    site.run(5)
    for asleep_s, awake_s in naps:
        site.stand_still(asleep_s)
        site.run(awake_s)
    assert set(site.factors) == {1.0}


@given(st.lists(st.tuples(st.floats(0.05, 5), st.floats(1.5, 5), st.sets(st.sampled_from([2, 3]))), max_size=8))
def test_whoever_is_frozen_for_however_long_nothing_is_raised(freezes: list[tuple[float, float, set[int]]]) -> None:
    site = Site()
    site.run(3)
    for frozen_s, between_s, who in freezes:
        site.run(frozen_s, frozen=tuple(who))
        site.run(between_s)
    assert set(site.factors) == {1.0}


def test_a_frozen_leader_does_not_undo_what_a_slow_network_needs() -> None:
    site = Site(trip=lambda _: 60 * MS)
    raised = site.run(6)
    assert raised > 1
    site.run(1.0, frozen=(2,))
    assert site.run(4) == raised


def test_it_comes_down_again_slowly_and_completely() -> None:
    site = Site(trip=lambda _: 100 * MS)
    raised = site.run(10)
    site.trip = lambda _: 0.5 * MS
    began = len(site.factors)
    assert site.run(5) >= raised - 1, "slowly"
    assert site.run(90) == 1.0
    assert site.factors[began:] == sorted(site.factors[began:], reverse=True)


def test_it_does_not_waver() -> None:
    rng = random.Random(5)
    site = Site(trip=lambda _: rng.uniform(30, 60) * MS)
    site.run(10)
    began = len(site.factors)
    site.run(120)
    changes = sum(a != b for a, b in zip(site.factors[began:], site.factors[began + 1 :], strict=False))
    assert changes <= 4


def test_there_is_an_end_to_patience() -> None:
    site = Site(0.15, trip=lambda _: 1.5, sync_s=5.0)
    assert site.run(20) == MAX_FACTOR


def test_one_member_far_away_concerns_only_those_that_need_it() -> None:
    distances = {2: 0.5 * MS, 3: 0.5 * MS, 4: 0.5 * MS, 5: 120 * MS}
    near = Site(trip=distances.__getitem__, members=5, leader=2)
    assert near.run(10) == 1.0, "a quorum is near, and so is the leader"
    near.leader = 5
    assert near.run(1) > 1.0, "the leader is far away"
    far = Site(trip=lambda _: 120 * MS, members=5, leader=2)
    assert far.run(10) > 1.0, "all the others are far away"


def test_alone_only_the_disk_counts() -> None:
    site = Site(members=1, leader=1)
    assert site.run(10) == 1.0
    site.sync_s = 0.3
    assert site.run(10) > 1.0


@given(
    st.floats(0.05, 10), st.floats(0, 2), st.floats(0, 2), st.integers(2, 7), st.integers(0, 3), st.integers(0, 2**32)
)
def test_the_timeout_covers_what_is_measured_and_is_never_below_the_configured(
    election_timeout_s: float, trip_s: float, sync_s: float, members: int, leader: int, seed: int
) -> None:
    rng = random.Random(seed)
    jitter_s = min(0.2 * trip_s, 0.5 * KEEPALIVE_S)  # more would look like a member that stands still now and then
    site = Site(
        election_timeout_s,
        trip=lambda _: trip_s + rng.uniform(-jitter_s, jitter_s),
        sync_s=sync_s,
        members=members,
        leader=leader,
    )
    factor = site.run(15)
    need_s = ROUND_TRIPS * (trip_s - jitter_s) + SYNCS * sync_s
    assert factor == MAX_FACTOR or factor * election_timeout_s >= need_s * (1 - 1e-6)
    assert all(1.0 <= each <= MAX_FACTOR and each / STEP == round(each / STEP) for each in site.factors)
