"""Admission control on a modelled server with a queue, a service rate and an open-loop load."""

from collections import deque

import pytest

from plasmacloud.chainfire.replica.admission import CALM_S, TARGET_S, Admission

CEILING = 20_000
TURN_S = 0.01


class ServerModel:
    """Executes queued commands in FIFO order, at a fixed rate and in one batch per step."""

    def __init__(self, rate_per_s: float, delay_s: float = 0.0) -> None:
        self.admission = Admission(CEILING)
        self.rate_per_s = rate_per_s
        self.delay_s = delay_s  # Extra latency, as from a slow disk or network.
        self.now = 100.0
        self.waiting: deque[float] = deque()
        self.executed = 0
        self.refused = 0
        self.waits: list[float] = []
        self._credit = 0.0

    def run(self, seconds: float, offered_per_s: float) -> None:
        self.executed = self.refused = 0
        self.waits = []
        arriving = 0.0
        until = self.now + seconds
        while self.now < until:
            self.now += TURN_S
            arriving += offered_per_s * TURN_S
            for _ in range(int(arriving)):
                arriving -= 1
                if len(self.waiting) >= self.admission.limit:
                    self.refused += 1
                    self.admission.refused(self.now)
                else:
                    self.waiting.append(self.now)
            self._serve()

    def _serve(self) -> None:
        self._credit = min(self._credit + self.rate_per_s * TURN_S, self.rate_per_s)
        batch = 0
        while self.waiting and batch < int(self._credit) and self.now - self.waiting[0] >= self.delay_s:
            if batch == 0:
                oldest = self.now - self.waiting[0]
            self.waits.append(self.now - self.waiting.popleft())
            batch += 1
        self._credit -= batch
        if batch:
            self.executed += batch
            self.admission.executed(oldest, batch, len(self.waiting), self.now)


def test_load_below_capacity_is_not_shed() -> None:
    server = ServerModel(10_000)
    server.run(5, 9_000)
    assert server.refused == 0
    assert not server.admission.shedding
    assert server.admission.limit == CEILING


def test_a_short_burst_is_not_shed() -> None:
    server = ServerModel(10_000)
    server.run(0.1, 45_000)  # nearly half a second of work
    server.run(2, 1_000)
    assert server.refused == 0
    assert not server.admission.shedding


@pytest.mark.parametrize("rate", [3_000, 10_000, 30_000])
@pytest.mark.parametrize("times", [1.5, 2, 4])
def test_sustained_overload_is_shed_with_bounded_latency_and_full_throughput(rate: float, times: float) -> None:
    server = ServerModel(rate)
    server.run(4, times * rate)  # Drain the backlog from before the limit.
    server.run(5, times * rate)  # what follows is the steady state
    assert server.admission.shedding
    assert server.executed >= 0.95 * 5 * rate, "shedding must not reduce the throughput"
    assert max(server.waits) <= 2 * TARGET_S, "200 ms"
    assert server.refused >= 0.9 * 5 * (times - 1) * rate


def test_shedding_stops_when_the_overload_ends() -> None:
    server = ServerModel(10_000)
    server.run(5, 40_000)
    assert server.admission.shedding
    server.run(3 * CALM_S, 5_000)
    assert not server.admission.shedding
    server.run(1, 9_000)
    assert server.refused == 0


def test_the_admission_limit_follows_the_service_rate() -> None:
    server = ServerModel(30_000)
    server.run(4, 80_000)
    high = server.admission.limit
    server.rate_per_s = 5_000
    server.run(8, 80_000)
    low = server.admission.limit
    assert low < high / 4
    server.rate_per_s = 30_000
    server.run(8, 80_000)
    assert server.admission.limit > 0.9 * high


@pytest.mark.parametrize("delay_s", [0.3, 1.0])
def test_high_latency_without_queueing_causes_no_shedding(delay_s: float) -> None:
    """Every command takes longer than the target, however few there are."""
    server = ServerModel(100_000, delay_s)
    server.run(10, 3_000)
    assert server.refused == 0
    assert not server.admission.shedding


@pytest.mark.parametrize("offered", [100, 1_000, 3_000])
def test_a_rise_in_network_latency_causes_no_lasting_shedding(offered: float) -> None:
    """The first long waits look like queueing, until the limit or a quiet period shows otherwise."""
    server = ServerModel(20_000, 0.005)
    server.run(5, offered)
    server.delay_s = 0.4
    server.run(5, offered)
    server.run(10, offered)
    assert server.refused == 0
    assert not server.admission.shedding
    assert server.admission.bound_s == pytest.approx(0.4 + TARGET_S, abs=0.05)
    server.delay_s = 0.005
    server.run(5, offered)
    assert server.admission.bound_s < 2 * TARGET_S, "the bound must fall when the network is fast again"


def test_shedding_on_a_slow_network_keeps_full_throughput() -> None:
    server = ServerModel(5_000, 0.3)
    server.run(5, 2_000)
    server.run(5, 20_000)
    server.run(5, 20_000)
    assert server.executed >= 0.9 * 5 * 5_000
    assert max(server.waits) <= 0.3 + 2 * TARGET_S


def test_a_failover_pause_causes_no_shedding() -> None:
    """Nothing is executed for three seconds, and then the backlog is executed at full speed."""
    server = ServerModel(10_000)
    server.run(2, 2_000)
    server.rate_per_s = 0
    server.run(3, 500)
    server.rate_per_s = 10_000
    server.run(3, 2_000)
    assert server.refused == 0
    assert not server.admission.shedding
