"""The restart policy: exponential backoff, and no restart after permanent errors."""

import signal

import pytest

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.restart_policy import BACKOFF_MAX_S, STEADY_S, Ending, Restarts, describe_ending


def test_restarts_wait_longer_each_time_until_a_run_was_steady() -> None:
    restarts = Restarts()
    waits = [restarts.ended(-9, 1.0) for _ in range(8)]
    assert all(ending is Ending.RESTART for ending, _ in waits)
    assert [wait for _, wait in waits[:4]] == [0.5, 1.0, 2.0, 4.0]
    assert waits[-1][1] == BACKOFF_MAX_S
    assert restarts.ended(1, STEADY_S) == (Ending.RESTART, 0.5)
    assert restarts.ended(1, 0.1) == (Ending.RESTART, 0.5)


@pytest.mark.parametrize("code", [ExitCode.CONFIG, ExitCode.STORAGE, ExitCode.USAGE])
def test_permanent_exit_codes_are_not_restarted(code: ExitCode) -> None:
    assert Restarts().ended(code, 100.0)[0] is Ending.GIVE_UP


def test_exit_statuses_and_signals_are_described() -> None:
    assert describe_ending(3) == "exited with status 3"
    assert describe_ending(-signal.SIGKILL) == "was ended by SIGKILL"
    assert describe_ending(-99) == "was ended by signal 99"
