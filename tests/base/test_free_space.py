"""The levels of the space policy."""

import pytest

from plasmacloud.base.files.free_space import SHARED_COMPUTER, Fullness, Space

GIB = 1 << 30


@pytest.mark.parametrize(("free_gib", "level"), [(151, 0), (149, 1), (5.1, 1), (4.9, 2), (1.2, 2), (1.01, 3)])
def test_a_filling_drive_passes_all_levels_in_order(monkeypatch, free_gib, level):
    monkeypatch.delenv(SHARED_COMPUTER)
    assert Space(1000 * GIB, int(free_gib * GIB)).level() == level


@pytest.mark.parametrize("total_gib", [20, 200, 10_000])
def test_no_drive_refuses_a_gigabyte_of_work_while_seven_are_free(monkeypatch, total_gib):
    monkeypatch.delenv(SHARED_COMPUTER)
    space = Space(total_gib * GIB, 7 * GIB)
    assert space.level(Fullness.FULL) <= Fullness.NEARFULL
    assert min(space.until(level) for level in Fullness if level > Fullness.NEARFULL) >= GIB


def test_a_level_ends_only_with_a_tenth_more_free_space():
    assert [Space(1000, free).level(Fullness.NEARFULL) for free in (160, 170)] == [Fullness.NEARFULL, Fullness.OK]


def test_a_workstation_with_a_few_free_gigabytes_is_not_full():
    assert Space(2000 * GIB, 5 * GIB).level() is Fullness.OK
