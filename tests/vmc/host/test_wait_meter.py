"""The kernel's counters of waiting, and how readings become waits."""

import os
from pathlib import Path

import pytest

from plasmacloud.vmc.host.usage.samples import Waits
from plasmacloud.vmc.host.usage.wait_counters import WaitCounters
from plasmacloud.vmc.host.usage.wait_meter import DriveCounters, Limits, Reading, WaitMeter


def waits_after(*readings: Reading, limits: Limits = Limits()) -> Waits:  # noqa: B008 - It is immutable.
    meter = WaitMeter()
    return [meter.add(reading, limits) for reading in readings][-1]


@pytest.mark.parametrize(
    ("groups", "pressure"),
    [("0::/g/vm\n", "sys/fs/cgroup/g/vm/memory.pressure"), ("1:cpu,cpuacct:/vm\n0::/g\n", "proc/pressure/memory")],
)
def test_the_counters_are_read_with_both_versions_of_control_groups(tmp_path: Path, groups: str, pressure: str) -> None:
    files = {
        "proc/7/task/7/schedstat": "5 3000000000 9\n",
        "proc/7/task/8/schedstat": "0 0 0\n",
        "proc/7/cgroup": groups,
        "proc/7/status": "Name:\tqemu\nVmSwap:\t      12 kB\n",
        "proc/7/stat": "7 (a) b) S 1 0 0 0 0 0 50 0 44 0 150 50\n",
        pressure: "some avg10=0.00 total=500000\nfull avg10=0.00 total=1\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    expected = Reading(1.0, {7: 3.0}, major_faults=44, is_swapped=True, memory_stall_s=0.5)
    assert WaitCounters(tmp_path).process(7, 1.0) == expected


def test_this_process_can_be_read_and_an_ended_one_raises(tmp_path: Path) -> None:
    assert WaitCounters().process(os.getpid(), 0.0).is_swapped is not None
    with pytest.raises(FileNotFoundError):
        WaitCounters(tmp_path).process(7, 0.0)


def test_the_most_delayed_thread_counts_without_the_time_at_its_own_limit() -> None:
    readings = Reading(0, {1: 1.0, 2: 50.0, 3: 9.0}, 1.0), Reading(10, {1: 7.0, 2: 51.0, 4: 99.0}, 5.0)
    assert waits_after(*readings) == Waits(cpu=2.0, cpu_limit=4.0, memory=0.0)
    assert waits_after(*(each._replace(throttled_s=None) for each in readings)).cpu == 6.0


def test_vcpus_that_are_throttled_together_wait_only_once() -> None:
    readings = Reading(0, dict.fromkeys(range(16), 0.0), 0.0), Reading(10, dict.fromkeys(range(16), 0.25), 4.0)
    assert waits_after(*readings) == Waits(cpu=0.0, cpu_limit=0.25, memory=0.0)


@pytest.mark.parametrize(("cpu_s", "waits"), [(1.0, (0.0, 9.0)), (0.5, (6.0, 3.0))])
def test_a_busy_host_is_not_blamed_while_the_guest_gets_its_whole_limit(cpu_s: float, waits: object) -> None:
    measured = waits_after(Reading(0, {1: 0.0}, 0.0), Reading(10, {1: 9.0}, 3.0, cpu_s=cpu_s), limits=Limits(cpus=0.1))
    assert (measured.cpu, measured.cpu_limit) == waits


def test_only_a_drive_at_its_limit_waits_for_that_limit() -> None:
    idle = dict.fromkeys("ab", DriveCounters(0, 0, 0, 0, 0.0))
    busy = {"a": DriveCounters(0, 0, 1000, 0, 80.0), "b": DriveCounters(0, 0, 100, 5000, 2.0)}
    waits = waits_after(Reading(0, drives=idle), Reading(10, drives=busy), limits=Limits(disk_iops=100))
    assert (waits.disk, waits.disk_limit) == (2.0, 10.0)


def test_what_cannot_be_read_is_not_zero() -> None:
    drives = {"a": DriveCounters(0, 0, 0, 0, 0.0)}
    assert waits_after(Reading(0, drives=drives), Reading(10, major_faults=9, is_swapped=True)) == Waits()


def test_swap_counts_only_while_the_guest_faults_pages_in() -> None:
    first = Reading(0, is_swapped=True, memory_stall_s=0.0)
    assert waits_after(first, first._replace(at_s=10, memory_stall_s=4.0)).memory == 0.0
    assert waits_after(first, first._replace(at_s=10, memory_stall_s=4.0, major_faults=900)).memory == 4.0


def test_a_nic_waits_for_its_limit_before_the_link() -> None:
    readings = Reading(0, nics=((0, 0),)), Reading(10, nics=((0, 10_000_000),), link_load=0.95)
    limited, free = waits_after(*readings, limits=Limits(nic_bytes_per_s=1e6)), waits_after(*readings)
    assert (limited.network, limited.network_limit, free.network, free.network_limit) == (0, 10, 10, 0)
