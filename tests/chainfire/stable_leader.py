"""Timers for tests that an unplanned election would fail."""

import pytest

STABLE_TIMERS = ("--election-timeout", "2s", "--heartbeat-interval", "200ms")
"""A longer timeout would mostly delay the start: followers give up on a silent leader after `dead_after_s` anyway."""

needs_stable_leader = pytest.mark.parametrize("timers", [STABLE_TIMERS], ids=["stable"])
"""Give these timers to the ``cluster`` fixture."""
