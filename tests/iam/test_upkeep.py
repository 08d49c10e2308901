"""What identity servers do unasked."""

from plasmacloud.iam.housekeeping import EVERY_S, is_due


def test_one_of_them_says_that_they_are_there() -> None:
    assert not is_due(1000.0, 1000.0 + EVERY_S / 2), "another one has"
    assert is_due(1000.0, 1000.0 + EVERY_S)
    assert is_due(0.0, 1000.0)
    assert is_due(5000.0, 1000.0), "by a clock that was wrong"
