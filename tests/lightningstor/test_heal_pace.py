"""Healing leaves clients alone, and loses no time."""

from plasmacloud.lightningstor.data.heal_pace import HealPace


def test_a_returned_disk_triggers_healing_at_once_while_requests_are_paced():
    pace = HealPace(100)
    pace.passed("two disks", 1, 0, 10, complete=False)
    assert pace.is_due("three disks", 1, 10)
    assert [pace.is_due("two disks", 2, now_s) for now_s in (29, 30)] == [False, True]
    assert [pace.is_due("two disks", 1, now_s) for now_s in (39, 40)] == [False, True]


def test_workers_share_one_rate_and_the_time_of_copying_counts():
    pace = HealPace(100)
    assert [pace.wait_s(50, 1000) for _ in range(3)] == [0, 0.5, 1]
    assert pace.wait_s(100, 1002) == 0.5
