"""The leader delays the next entry only for clients that send again right after their reply."""

from collections.abc import Callable
from types import SimpleNamespace

import pytest
from lone_member import Answer, run

from plasmacloud.chainfire.replica.batching import MAX_BYTES, Batching
from plasmacloud.chainfire.replica.proposals import ProposalQueue
from plasmacloud.chainfire.replica.proposer import Proposer
from plasmacloud.chainfire.replica.session_queue import SessionQueue
from plasmacloud.chainfire.state.commands import decode, encode_batch
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.chainfire.tuning import Tuning

LIMIT_S = 0.0005
TOOK_S = 0.0008


def drive(batching: Batching, now: float, *, count: int, arrivals: list[float], waiting: int = 0) -> tuple[float, int]:
    """Simulate one round: propose an entry, reply, and receive new commands at the given delays.

    Return the delay between the replies and the next entry, and that entry's number of commands.
    """
    batching.made(now)
    now += TOOK_S
    batching.answered(count, waiting, now)
    times = sorted(arrivals)
    there, at = waiting, 0.0
    while True:
        while times and times[0] <= at:
            there += 1
            times.pop(0)
        if there:
            left_s = batching.wait_s(there, now + at)
            if left_s == 0.0:
                return at, there
            assert left_s <= LIMIT_S
            at = min([at + left_s, *times[:1]])
        else:
            at = times[0]


def test_an_entry_is_proposed_once_all_answered_clients_have_sent_again() -> None:
    batching = Batching(LIMIT_S)
    for number in range(100):
        arrivals = [0.00005 + 0.00001 * n for n in range(16)]
        at, size = drive(batching, float(number), count=16, arrivals=arrivals)
        assert (at, size) == (arrivals[-1], 16)


def test_waiting_and_returning_clients_share_one_entry() -> None:
    batching = Batching(LIMIT_S)
    at, size = drive(batching, 0.0, count=10, waiting=6, arrivals=[0.0001] * 10)
    assert (at, size) == (0.0001, 16)


def test_a_single_client_never_waits() -> None:
    batching = Batching(LIMIT_S)
    for number in range(40):
        arrival = 0.00005 if number % 2 else 0.3
        assert drive(batching, float(number), count=1, arrivals=[arrival]) == (arrival, 1)


def test_the_batch_delay_stops_when_clients_do_not_send_again() -> None:
    batching = Batching(LIMIT_S)
    waits = []
    for number in range(64):
        at, size = drive(batching, float(number), count=8, waiting=2, arrivals=[])
        assert size == 2
        waits.append(at)
    assert waits[0] == pytest.approx(0.4 * LIMIT_S)
    assert [wait > 0 for wait in waits].count(True) <= 3 + 64 // 16
    assert all(wait == 0 for wait in waits[3:15])


def test_the_batch_delay_resumes_when_a_probe_shows_a_benefit() -> None:
    batching = Batching(LIMIT_S)
    for number in range(30):
        drive(batching, float(number), count=8, waiting=2, arrivals=[])
    assert not batching.worthwhile
    sizes = [drive(batching, 100.0 + n, count=8, waiting=2, arrivals=[0.00005] * 8)[1] for n in range(64)]
    assert sizes[0] == 2
    assert sizes[-1] == 10
    assert batching.worthwhile


def test_open_loop_arrivals_disable_the_batch_delay() -> None:
    """Commands arrive at the usual rate during the delay, so they are not reactions to the replies."""
    batching = Batching(LIMIT_S)
    waited = 0
    for number in range(160):
        # eight in a round, evenly: one every 0.1 ms, of which two came while the answers were given
        at, _ = drive(batching, float(number), count=8, waiting=2, arrivals=[0.0001 * n for n in range(1, 9)])
        waited += at > 0
    assert waited <= 5 + 160 // 16


def test_the_batch_delay_never_exceeds_its_limit() -> None:
    batching = Batching(LIMIT_S)
    at, size = drive(batching, 0.0, count=100, waiting=1, arrivals=[0.00009 * n for n in range(1, 100)])
    assert at <= min(LIMIT_S, TOOK_S / 2) + 1e-9
    assert 1 < size < 100


def test_clients_that_send_again_much_later_disable_the_batch_delay() -> None:
    batching = Batching(LIMIT_S)
    for number in range(15):
        assert drive(batching, float(number), count=8, arrivals=[0.01] * 8) == (0.01, 8)
    assert not batching.worthwhile


def test_slow_commits_disable_the_batch_delay() -> None:
    batching = Batching(LIMIT_S)
    batching.made(0.0)
    batching.answered(8, 2, 20 * LIMIT_S)
    assert not batching.worthwhile
    assert batching.wait_s(2, 20 * LIMIT_S) == 0.0


def test_a_zero_limit_disables_the_batch_delay() -> None:
    batching = Batching(0.0)
    assert not batching.worthwhile
    batching.made(0.0)
    batching.answered(8, 2, 0.0004)
    assert batching.wait_s(2, 0.0004) == 0.0


class FakeAlarm:
    """An alarm that rings when the test says so."""

    def __init__(self, ring: Callable[[], None]) -> None:
        self.ring = ring
        self.delay_s: float | None = None
        self.closed = False

    def set(self, delay_s: float) -> None:
        self.delay_s = delay_s

    def cancel(self) -> None:
        self.delay_s = None

    def close(self) -> None:
        self.closed = True


class Leader:
    """A `Proposer` with its session queues, on a leader whose log and clock the test moves."""

    def __init__(self) -> None:
        self.now = 100.0
        self.machine = SimpleNamespace(is_whole=True, sessions={}, member_id=1)
        self.term, self.leader_id, self.takes_proposals, self.membership_pending = 1, 1, True, False
        self.last_index = self.applied = 0
        self.entries: list[int] = []  # commands in each
        self.woken = 0
        self.session_queues: list[SessionQueue[Answer]] = [
            SessionQueue(
                origin,
                1,
                ProposalQueue(max_commands=1000, max_bytes=1 << 20, is_gone=lambda _: False),
                batch_bytes=size,
            )
            for origin, size in ((1, 1 << 20), (2, 0))
        ]
        writes, changes = self.session_queues
        self.proposer = Proposer(
            self,
            raft=self,
            transport=None,
            machine=self.machine,
            space=SimpleNamespace(may_propose=lambda _: True),
            writes=writes,
            changes=changes,
            tuning=Tuning(),
            alarms=self._make_alarm,
            stopwatch=lambda: self.now,
        )
        self._next = 1

    def _make_alarm(self, ring: Callable[[], None]) -> FakeAlarm:
        self.alarm = FakeAlarm(ring)
        return self.alarm

    def wake(self) -> None:
        self.woken += 1

    def propose(self, data: bytes) -> None:
        self.entries.append(sum(len(commands) for *_, commands in decode(data)))
        self.last_index += 1

    def arrive(self, count: int, size: int = 100) -> None:
        """Submit commands from local clients, and run the proposer once."""
        for _ in range(count):
            self.session_queues[0].queue.submit(CommandKind.PUT, bytes(size), Answer(), self.now + 5)
        self.proposer.send()

    def answer(self, count: int) -> None:
        """The last entry was executed; its commands came from clients of this member."""
        self.applied = self.last_index
        for _ in range(count):
            self.session_queues[0].queue.executed(self._next)
            self._next += 1
        self.session_queues[0].progressed(self.now)
        self.proposer.applied(count)


def on_a_leader(scenario: Callable[[Leader], None]) -> None:
    async def main() -> None:
        scenario(Leader())

    run(main)


def test_commands_queued_behind_an_entry_are_batched_with_its_returning_clients() -> None:
    def scenario(leader: Leader) -> None:
        leader.arrive(3)
        leader.now += 0.0005
        leader.arrive(5)
        assert leader.entries == [3]
        leader.now += 0.0005
        leader.answer(3)
        assert leader.woken == 1
        leader.proposer.send()
        assert leader.entries == [3]
        assert leader.alarm.delay_s == pytest.approx(0.4 * LIMIT_S)
        leader.now += 0.0001
        leader.arrive(3)
        assert leader.entries == [3, 8]
        assert leader.alarm.delay_s is None

    on_a_leader(scenario)


def test_queued_commands_are_proposed_when_the_batch_timer_fires() -> None:
    def scenario(leader: Leader) -> None:
        leader.arrive(3)
        leader.arrive(5)
        leader.now += 0.001
        leader.answer(3)
        leader.proposer.send()
        assert leader.alarm.delay_s is not None
        leader.now += leader.alarm.delay_s
        leader.woken = 0
        leader.alarm.ring()
        assert leader.woken == 1
        leader.proposer.send()
        assert leader.entries == [3, 5]

    on_a_leader(scenario)


@pytest.mark.parametrize("change", ["large", "half applied", "due again", "another term", "nobody of ours waits"])
def test_commands_are_proposed_immediately_when_batching_does_not_apply(change: str) -> None:
    def scenario(leader: Leader) -> None:
        leader.arrive(3)
        if change == "half applied":
            leader.machine.is_whole = False
        elif change == "due again":
            leader.session_queues[0].send_again_soon()
        elif change == "another term":
            leader.term = 2
            leader.applied = leader.last_index
        elif change == "nobody of ours waits":
            leader.answer(3)
            leader.now += 1.0
            leader.last_index += 1  # an entry without commands of this member's clients
        leader.arrive(2, MAX_BYTES if change == "large" else 100)
        assert leader.entries == [3, 2]

    on_a_leader(scenario)


def test_forwarded_commands_get_the_same_batch_delay_as_local_ones() -> None:
    def scenario(leader: Leader) -> None:
        leader.arrive(3)
        leader.notify_commit_now = lambda member: None  # type: ignore[attr-defined]
        leader.proposer.forwarded(7, encode_batch(7, 1, 1, [(CommandKind.PUT, b"x")]))
        leader.proposer.send()
        assert leader.entries == [3]
        leader.now += 0.001
        leader.answer(3)
        assert leader.woken == 1
        leader.proposer.send()
        assert leader.entries == [3]
        assert leader.alarm.delay_s is not None
        leader.now += leader.alarm.delay_s
        leader.alarm.ring()
        leader.proposer.send()
        assert leader.entries == [3, 1]

    on_a_leader(scenario)


def test_closing_the_proposer_closes_its_timer() -> None:
    def scenario(leader: Leader) -> None:
        leader.proposer.close()
        assert leader.alarm.closed

    on_a_leader(scenario)
