"""The periodic housekeeping of identity servers."""

from plasmacloud.iam.housekeeping import EVERY_S, is_due


def test_the_service_heartbeat_is_due_when_the_last_one_is_old_or_in_the_future() -> None:
    assert not is_due(1000.0, 1000.0 + EVERY_S / 2), "another one has"
    assert is_due(1000.0, 1000.0 + EVERY_S)
    assert is_due(0.0, 1000.0)
    assert is_due(5000.0, 1000.0), "by a clock that was wrong"
