"""A leader gives way only if its own disk hangs while the followers commit."""

from plasmacloud.chainfire.replica.stalled_log import StalledLog


def test_a_hung_disk_causes_one_transfer_per_second():
    stall = StalledLog(poll_s=0.25, election_timeout_s=0.2)
    assert [poll for poll in range(1, 10) if stall.must_transfer(is_overtaken=True)] == [4, 8]


def test_a_slow_disk_that_finishes_its_writes_keeps_the_leadership():
    stall = StalledLog(poll_s=0.25, election_timeout_s=0.2)
    for _ in range(5):
        assert not any(stall.must_transfer(is_overtaken=True) for _ in range(3))
        stall.write_finished()


def test_leadership_is_not_transferred_unless_the_followers_are_ahead():
    stall = StalledLog(poll_s=0.25, election_timeout_s=0.2)
    assert not any(stall.must_transfer(is_overtaken=False) for _ in range(100))
