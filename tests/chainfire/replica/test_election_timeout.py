"""The election timeout adapts to network and disk latency, but not to process pauses."""

import random
from collections.abc import Callable

from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.chainfire.replica.election_timeout import MAX_FACTOR, ROUND_TRIPS, STEP, SYNCS, ElectionTiming

KEEPALIVE_S = 0.25
BEAT_S = 0.1
MS = 0.001


class TimingModel:
    """Simulates a member that pings its peers at regular intervals.

    A paused process sends or reads all of its pending replies when it resumes.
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

    def pause_locally(self, seconds: float) -> None:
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


def test_lan_latency_does_not_raise_the_timeout() -> None:
    model = TimingModel()
    model.run(60)
    assert set(model.factors) == {1.0}


def test_a_slow_network_raises_the_timeout_to_the_needed_value_within_seconds() -> None:
    model = TimingModel(trip=lambda _: 80 * MS, sync_s=1 * MS)
    assert model.run(5) > 1.0
    factor = model.run(10)
    assert 0.3 * factor >= ROUND_TRIPS * 0.08
    assert 0.3 * (factor - STEP) < ROUND_TRIPS * 0.09 + SYNCS * 0.001, "answers are seen up to a tick later"
    assert model.run(30) in (factor, factor + STEP), "the timeout must then stay stable"


def test_a_slow_disk_raises_the_timeout() -> None:
    model = TimingModel(sync_s=200 * MS)
    assert 0.3 * model.run(10) >= SYNCS * 0.2


def test_a_single_slow_sync_does_not_raise_the_timeout() -> None:
    model = TimingModel()
    model.run(10)
    model._sync_seconds += 3.0
    model.run(20)
    assert set(model.factors) == {1.0}


def test_a_paused_leader_does_not_raise_the_timeout() -> None:
    """The late replies of a resumed leader must not count as network latency."""
    model = TimingModel()
    model.run(10)
    for _ in range(20):
        model.run(0.9, frozen=(2,))
        model.run(3)
    assert set(model.factors) == {1.0}


def test_repeated_short_peer_pauses_do_not_raise_the_timeout() -> None:
    """The pauses are too short to be detected, so the median has to filter them out."""
    model = TimingModel()
    model.run(10)
    for _ in range(40):
        model.run(0.3, frozen=(2, 3))
        model.run(0.7)
    assert set(model.factors) == {1.0}


def test_a_long_peer_pause_does_not_raise_the_timeout() -> None:
    model = TimingModel()
    model.run(10)
    model.run(30, frozen=(2,))
    model.run(10)
    assert set(model.factors) == {1.0}


@given(st.lists(st.tuples(st.floats(0.05, 20), st.floats(0.3, 5)), min_size=1, max_size=12))
def test_local_pauses_do_not_raise_the_timeout(naps: list[tuple[float, float]]) -> None:
    model = TimingModel()
    model.run(5)
    for asleep_s, awake_s in naps:
        model.pause_locally(asleep_s)
        model.run(awake_s)
    assert set(model.factors) == {1.0}


@given(st.lists(st.tuples(st.floats(0.05, 5), st.floats(1.5, 5), st.sets(st.sampled_from([2, 3]))), max_size=8))
def test_arbitrary_peer_pauses_do_not_raise_the_timeout(freezes: list[tuple[float, float, set[int]]]) -> None:
    model = TimingModel()
    model.run(3)
    for frozen_s, between_s, who in freezes:
        model.run(frozen_s, frozen=tuple(who))
        model.run(between_s)
    assert set(model.factors) == {1.0}


def test_a_leader_pause_keeps_the_timeout_that_a_slow_network_raised() -> None:
    model = TimingModel(trip=lambda _: 60 * MS)
    raised = model.run(6)
    assert raised > 1
    model.run(1.0, frozen=(2,))
    assert model.run(4) == raised


def test_the_timeout_returns_gradually_to_its_configured_value() -> None:
    model = TimingModel(trip=lambda _: 100 * MS)
    raised = model.run(10)
    model.trip = lambda _: 0.5 * MS
    began = len(model.factors)
    assert model.run(5) >= raised - 1, "the timeout must fall gradually"
    assert model.run(90) == 1.0
    assert model.factors[began:] == sorted(model.factors[began:], reverse=True)


def test_jitter_does_not_make_the_timeout_oscillate() -> None:
    rng = random.Random(5)
    model = TimingModel(trip=lambda _: rng.uniform(30, 60) * MS)
    model.run(10)
    began = len(model.factors)
    model.run(120)
    changes = sum(a != b for a, b in zip(model.factors[began:], model.factors[began + 1 :], strict=False))
    assert changes <= 4


def test_the_timeout_factor_is_capped() -> None:
    model = TimingModel(0.15, trip=lambda _: 1.5, sync_s=5.0)
    assert model.run(20) == MAX_FACTOR


def test_only_latency_to_the_leader_or_a_quorum_raises_the_timeout() -> None:
    distances = {2: 0.5 * MS, 3: 0.5 * MS, 4: 0.5 * MS, 5: 120 * MS}
    near = TimingModel(trip=distances.__getitem__, members=5, leader=2)
    assert near.run(10) == 1.0, "a quorum is near, and so is the leader"
    near.leader = 5
    assert near.run(1) > 1.0, "the leader is far away"
    far = TimingModel(trip=lambda _: 120 * MS, members=5, leader=2)
    assert far.run(10) > 1.0, "all the others are far away"


def test_a_single_members_timeout_depends_only_on_disk_latency() -> None:
    model = TimingModel(members=1, leader=1)
    assert model.run(10) == 1.0
    model.sync_s = 0.3
    assert model.run(10) > 1.0


@given(
    st.floats(0.05, 10), st.floats(0, 2), st.floats(0, 2), st.integers(2, 7), st.integers(0, 3), st.integers(0, 2**32)
)
def test_the_timeout_covers_the_measured_latency_within_its_bounds(
    election_timeout_s: float, trip_s: float, sync_s: float, members: int, leader: int, seed: int
) -> None:
    rng = random.Random(seed)
    jitter_s = min(0.2 * trip_s, 0.5 * KEEPALIVE_S)  # More jitter would look like process pauses.
    model = TimingModel(
        election_timeout_s,
        trip=lambda _: trip_s + rng.uniform(-jitter_s, jitter_s),
        sync_s=sync_s,
        members=members,
        leader=leader,
    )
    factor = model.run(15)
    need_s = ROUND_TRIPS * (trip_s - jitter_s) + SYNCS * sync_s
    assert factor == MAX_FACTOR or factor * election_timeout_s >= need_s * (1 - 1e-6)
    assert all(1.0 <= each <= MAX_FACTOR and each / STEP == round(each / STEP) for each in model.factors)
