"""The order and timing in which roles start, restart and stop."""

import pytest

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.restart_policy import BACKOFF_MAX_S
from plasmacloud.cluster.supervisor.policy import (
    EARLY_WAIT_S,
    REFUSED_S,
    START_WAIT_S,
    Kill,
    RoleState,
    Start,
    Stop,
    Supervision,
)


def three(*ready: str, now: float = 0.0) -> Supervision:
    """A store, a pool and a host; those named run and are ready."""
    machine = Supervision({"store": 10.0, "pool": 10.0, "host": 40.0})
    for name in ready:
        assert machine.next_step(now) == Start(name)
        machine.started(name, now)
        machine.tested(name, "")
    return machine


def test_each_role_waits_until_the_one_before_it_is_ready() -> None:
    machine = three()
    assert machine.next_step(0.0) == Start("store")
    machine.started("store", 0.0)
    assert machine.next_step(1.0) is None
    assert machine.state("pool") is RoleState.WAITING
    machine.tested("store", "no leader yet")
    assert machine.next_step(2.0) is None
    machine.tested("store", "")
    assert machine.next_step(3.0) == Start("pool")


def test_a_role_that_never_becomes_ready_does_not_block_later_roles() -> None:
    machine = three()
    machine.started("store", 0.0)
    machine.tested("store", "no majority")
    assert machine.next_step(START_WAIT_S - 1) is None
    assert machine.next_step(START_WAIT_S) == Start("pool")
    assert not machine.ready


def test_only_the_machine_api_starts_early_while_the_store_is_not_ready() -> None:
    machine = Supervision({"store": 10.0, "cluster": 10.0, "pool": 10.0})
    machine.started("store", 0.0)
    assert [machine.next_step(now) for now in (EARLY_WAIT_S - 1, EARLY_WAIT_S)] == [None, Start("cluster")]
    machine.started("cluster", EARLY_WAIT_S)
    machine.tested("cluster", "")
    assert [machine.next_step(now) for now in (START_WAIT_S - 1, START_WAIT_S)] == [None, Start("pool")]


def test_an_exited_role_restarts_alone_with_growing_backoff() -> None:
    machine = three("store", "pool", "host")
    assert machine.ready
    assert machine.ended("store", -9, "was ended by SIGKILL", 100.0) == 0.5
    assert machine.state("store") is RoleState.ENDED
    assert machine.problem("store") == "was ended by SIGKILL"
    assert machine.next_step(100.4) is None
    assert machine.next_step(100.5) == Start("store")
    machine.started("store", 100.5)
    assert machine.next_step(100.6) is None
    assert machine.ended("store", 1, "exited with status 1", 101.0) == 0.5
    machine.started("store", 101.5)
    assert machine.ended("store", 1, "exited with status 1", 102.0) == 1.0
    assert machine.restarts("store") == 2


@pytest.mark.parametrize("code", [ExitCode.CONFIG, ExitCode.STORAGE])
def test_a_role_that_cannot_run_is_retried_without_blocking_others(code: int) -> None:
    machine = three("store")
    machine.started("pool", 1.0)
    assert machine.ended("pool", code, f"exited with status {code}", 2.0) == REFUSED_S <= BACKOFF_MAX_S
    assert machine.next_step(2.0) == Start("host")
    machine.started("host", 2.0)
    assert machine.next_step(2.0 + REFUSED_S) == Start("pool")


def test_roles_stop_in_reverse_order_and_one_that_hangs_is_killed() -> None:
    machine = three("store", "pool", "host")
    machine.stop()
    assert machine.next_step(10.0) == Stop("host")
    assert machine.next_step(49.9) is None
    assert machine.state("host") is RoleState.STOPPING
    assert machine.next_step(50.0) == Kill("host")
    assert machine.next_step(50.1) is None
    machine.ended("host", -9, "was ended by SIGKILL", 50.2)
    assert machine.next_step(50.2) == Stop("pool")
    machine.ended("pool", 0, "exited with status 0", 50.3)
    assert machine.next_step(50.3) == Stop("store")
    assert not machine.done
    machine.ended("store", 0, "exited with status 0", 50.4)
    assert machine.done
    assert machine.next_step(500.0) is None


def test_stopping_the_machine_cancels_a_pending_restart() -> None:
    machine = three("store")
    machine.ended("store", 1, "exited with status 1", 5.0)
    machine.stop()
    assert machine.next_step(100.0) is None
    assert machine.done
