"""The pace of polling in tests."""

import pytest

from polling import attempts, pause_after


@pytest.mark.parametrize(
    ("check_s", "waited_s", "pause_s"),
    [(0.001, 60.0, 0.02), (0.05, 0.05, 0.02), (0.05, 60.0, 0.2), (2.0, 60.0, 0.5)],
)
def test_only_costly_checks_in_long_waits_are_slowed_down(check_s, waited_s, pause_s):
    assert pause_after(check_s, waited_s, 0.02) == pytest.approx(pause_s)


def test_a_condition_is_checked_even_if_no_time_is_left():
    assert len(list(attempts(-1.0, 0.02))) == 1
