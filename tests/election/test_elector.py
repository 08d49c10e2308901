"""Examples for the elector's transition table."""

import random
from typing import Any

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.election.elector import TABLE, Action, Elector, IllegalSignal, Signal, State
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.timers import Timers

FIRST = Epoch(1, 1)


def elector(**timers: Any) -> Elector:
    return Elector(Timers(**timers), random.Random(1))


def following(at: float = 0.0, **timers: Any) -> Elector:
    """Return an elector that connected and requested the lock at time ``at``."""
    machine = elector(**timers)
    machine.handle(Signal.START, at)
    machine.handle(Signal.CONNECTED, at, session=1)
    assert machine.tick(at) == [Action.ASK]
    return machine


def leading(at: float = 0.0) -> Elector:
    """Return an elector that requested the lock and became leader at time ``at``."""
    machine = following(at)
    assert machine.handle(Signal.GRANTED, at, session=1) == [Action.RAISE_EPOCH]
    machine.handle(Signal.EPOCH_COMMITTED, at, session=1, epoch=FIRST)
    return machine


def test_a_candidate_leads_after_it_has_the_lock_and_a_committed_epoch() -> None:
    machine = elector()
    assert machine.handle(Signal.START, 10.0) == [Action.CONNECT]
    machine.handle(Signal.CONNECTED, 10.1, session=1)
    assert machine.tick(10.1) == [Action.ASK]
    assert machine.handle(Signal.GRANTED, 10.3, session=1) == [Action.RAISE_EPOCH]
    assert not machine.leads(10.3)
    machine.handle(Signal.EPOCH_COMMITTED, 10.4, session=1, epoch=FIRST)
    assert machine.leads(10.4)
    assert machine.epoch == FIRST


def test_a_timed_out_lock_request_is_repeated_immediately() -> None:
    machine = following()
    machine.handle(Signal.DENIED, 0.5, session=1)
    assert machine.tick(0.5) == [Action.ASK]


def test_an_early_denial_is_retried_after_the_campaign_interval() -> None:
    machine = following(campaign=0.2)
    machine.handle(Signal.DENIED, 0.01, session=1)
    assert machine.next_deadline() == 0.2
    assert machine.tick(0.2) == [Action.ASK]


def test_leadership_validity_counts_from_sending_the_last_acknowledged_keepalive() -> None:
    machine = leading(at=0.0)
    assert machine.tick(0.5) == [Action.KEEPALIVE]
    machine.handle(Signal.ACKED, 0.9, session=1)
    assert machine.valid_until == 1.5
    assert machine.leads(1.49)
    assert not machine.leads(1.5)


def test_only_one_keepalive_is_in_flight() -> None:
    machine = leading(at=0.0)
    assert machine.tick(0.5) == [Action.KEEPALIVE]
    assert machine.tick(0.99) == []
    assert machine.tick(1.0) == [Action.CUT]
    assert machine.state is State.PAUSED


def test_leadership_expires_by_the_clock_without_any_event() -> None:
    machine = leading(at=0.0)
    assert machine.state is State.LEADING
    assert not machine.leads(7.0)


def test_an_acknowledgement_after_expiry_does_not_restore_leadership() -> None:
    machine = leading(at=0.0)
    machine.tick(0.5)
    assert machine.handle(Signal.ACKED, 20.0, session=1) == [Action.CUT]
    assert not machine.leads(20.0)
    assert machine.why == "no answer for too long"


def test_a_late_lock_grant_closes_the_session() -> None:
    machine = following()
    assert machine.handle(Signal.GRANTED, 1.2, session=1) == [Action.CUT]
    assert machine.state is State.PAUSED


def test_an_epoch_committed_after_expiry_gives_no_leadership() -> None:
    machine = following()
    machine.handle(Signal.GRANTED, 0.1, session=1)
    assert machine.handle(Signal.EPOCH_COMMITTED, 1.1, session=1, epoch=FIRST) == [Action.CUT]
    assert machine.epoch is None


def test_a_hanging_epoch_commit_times_out_despite_keepalives() -> None:
    machine = following()
    machine.handle(Signal.GRANTED, 0.1, session=1)
    actions = []
    for tenth in range(2, 30):
        actions = machine.tick(tenth / 10)
        if actions == [Action.KEEPALIVE]:
            machine.handle(Signal.ACKED, tenth / 10, session=1)
        if actions == [Action.CUT]:
            break
    assert actions == [Action.CUT]
    assert machine.why == "the epoch takes too long"


def test_resigning_steps_down_before_the_release_and_then_holds_off() -> None:
    machine = leading(at=0.0)
    assert machine.handle(Signal.RESIGN, 0.2, hold_off_s=5.0) == [Action.RELEASE]
    assert not machine.leads(0.2)
    machine.handle(Signal.RELEASED, 0.3, session=1)
    assert machine.state is State.HELD_OFF
    assert machine.tick(0.8) == [Action.KEEPALIVE]
    machine.handle(Signal.ACKED, 0.8, session=1)


def test_a_hanging_release_closes_the_session() -> None:
    machine = leading(at=0.0)
    machine.handle(Signal.STOP, 0.2)
    assert machine.state is State.STOPPING
    assert machine.tick(1.3) == [Action.CUT]
    assert machine.state is State.STOPPED


def test_a_lost_session_is_closed_without_a_final_keepalive() -> None:
    machine = leading(at=0.0)
    assert machine.handle(Signal.SESSION_LOST, 0.6, session=1) == [Action.CUT]  # a keepalive was due, too


def test_reconnect_delays_grow_exponentially_up_to_the_maximum() -> None:
    machine = elector(retry_first=0.1, retry_max=1.0)
    now = 0.0
    machine.handle(Signal.START, now)
    pauses = []
    for _ in range(6):
        machine.handle(Signal.CONNECT_FAILED, now, session=machine.session)
        deadline = machine.next_deadline()
        assert deadline is not None
        pauses.append(deadline - now)
        now = deadline
        assert machine.tick(now) == [Action.CONNECT]
    for pause, longest in zip(pauses, [0.1, 0.2, 0.4, 0.8, 1.0, 1.0], strict=True):
        assert longest / 2 <= pause <= longest


def test_answers_of_an_earlier_session_are_dropped() -> None:
    machine = following()
    machine.handle(Signal.SESSION_LOST, 0.1, session=1)
    assert machine.handle(Signal.GRANTED, 0.1, session=1) == []
    assert machine.state is State.PAUSED


@pytest.mark.parametrize("state", list(State))
@pytest.mark.parametrize("signal", list(Signal))
def test_an_illegal_signal_raises_and_changes_nothing(state: State, signal: Signal) -> None:
    if (state, signal) in TABLE:
        return
    machine = elector()
    machine.state = state
    before = dict(vars(machine))
    with pytest.raises(IllegalSignal):
        machine.handle(signal, 1000.0)
    assert vars(machine) == before


def test_every_state_handles_stop_and_every_request_handles_a_refusal() -> None:
    for state in State:
        assert (state, Signal.STOP) in TABLE
    for (state, _), step in TABLE.items():
        if any(action is not Action.CUT for action in step.actions):
            assert (step.to, Signal.REFUSED) in TABLE, f"{state}: its request may be refused"


@pytest.mark.parametrize(
    ("timers", "complaint"),
    [
        ({"keepalive": 1.0}, "keepalive"),
        ({"demote_after": 1.5}, "demote-after"),
        ({"session_timeout": 0.9}, "session-timeout"),
        ({"lock_timeout": 1.0}, "lock-timeout"),
        ({"campaign": 1.0}, "campaign"),
        ({"keepalive": 0.0}, "positive"),
    ],
)
def test_unsafe_timer_settings_are_refused(timers: dict[str, float], complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint) as refusal:
        Timers(**timers)
    assert complaint == "positive" or refusal.value.hint
