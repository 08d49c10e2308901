"""The order of the tests in a parallel run."""

import os

import pytest

from runner.costs import Cost
from runner.parallel_run import is_further_worker, port_range
from runner.scheduling import WHOLE_CLOUDS, choose, cost_of, idlest, unit_of
from runner.spare_cpu import spare_seconds

WAITING = {"long and busy": Cost(100, 90), "long and idle": Cost(80, 8), "short": Cost(5, 1)}


@pytest.mark.parametrize(
    ("running", "chosen"), [([], "long and busy"), ([Cost(10, 15)], "long and idle"), ([Cost(10, 30)], "long and idle")]
)
def test_the_longest_module_that_fits_goes_first(running: list[Cost], chosen: str) -> None:
    assert choose(WAITING, running, cores=2) == chosen


def test_whole_clouds_share_one_worker_and_are_scheduled_by_their_total_cost() -> None:
    clouds = {"tests/cluster/test_whole_cloud.py": Cost(200, 100), "tests/console/test_daily_work.py": Cost(200, 100)}
    costs = clouds | {"tests/test_longest_single_module.py": Cost(300, 100)}
    assert {unit_of(f"{module}::test_a") for module in clouds} == {WHOLE_CLOUDS}
    assert choose({unit: cost_of(unit, costs) for unit in map(unit_of, costs)}, [], cores=2) == WHOLE_CLOUDS


def test_workers_beyond_one_per_core_take_the_modules_that_mostly_wait() -> None:
    assert [number for number in range(8) if is_further_worker(f"gw{number}", cores=4)] == [5, 6, 7]
    assert idlest(WAITING | {"too short to measure": Cost(0, 0)}) == "long and idle"


def test_idle_and_low_priority_time_of_the_own_cores_is_spare() -> None:
    stat = "cpu  9 9 9 9 9 9\ncpu0 9 9 9 9 9 9\ncpu1 1000 1 1000 20 300 1000\nctxt 5\n"
    assert spare_seconds(stat, {1}) == 321 / os.sysconf("SC_CLK_TCK")


def test_workers_get_separate_ports_and_a_replacement_stays_in_the_range() -> None:
    assert [port_range("2000-2999", worker, 2) for worker in range(3)] == ["2000-2499", "2500-2999", "2000-2499"]


def test_two_workers_share_the_archives_and_those_with_fixed_addresses_stay_together() -> None:
    def unit(archive):
        return unit_of(f"tests/released/test_released.py::test_data_stored_by_each_release_opens_completely[{archive}]")

    assert unit("0.1.0/cluster-killed") == unit("0.7.0/machine") == unit("0.6.0/standby") != unit("0.7.0/derived")
