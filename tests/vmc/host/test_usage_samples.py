"""Usage counters as the kernel writes them, the hour that is kept, and the rates between samples."""

import os
from pathlib import Path

from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.host.usage.kernel_counters import KernelCounters
from plasmacloud.vmc.host.usage.sampler import nics_of_guest
from plasmacloud.vmc.host.usage.samples import History, Point, Sample, points


def test_a_host_counts_its_hardware_once(tmp_path: Path) -> None:
    files = {
        "proc/stat": "cpu  100 20 30 5000 700 4 6 90 80 0\ncpu0 1\ncpu1 1\nintr 7\n",
        "proc/meminfo": "MemTotal: 1000 kB\nMemFree: 100 kB\nMemAvailable: 400 kB\nHugePages_Total: 0\n",
        "proc/diskstats": "8 0 sda 1 0 10 0 1 0 20 0\n8 1 sda1 1 0 10 0 1 0 20 0\n9 0 md0 1 0 10 0 1 0 20 0\n",
        "proc/net/dev": "Inter-| Receive\n face |bytes\n  lo: 9 0 0 0 0 0 0 0 9\neth0:7 0 0 0 0 0 0 0 8\n"
        " br0: 7 0 0 0 0 0 0 0 8\n",
        "proc/12/stat": "12 (a) b) S 1 0 0 0 0 0 0 0 0 0 150 50 0 0 20 0 3 0 9 4096 3 0\n",
        "sys/block/sda/device": "",
        "sys/class/net/eth0/device": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    kernel, tick_s = KernelCounters(tmp_path), 1 / os.sysconf("SC_CLK_TCK")
    assert kernel.host(5.0) == Sample(5.0, 0, 160 * tick_s, 600 * 1024, 5120, 10_240, 7, 8)
    assert kernel.size() == (2, 1000 * 1024)
    assert kernel.process(12) == (200 * tick_s, 3 * os.sysconf("SC_PAGE_SIZE"))


def test_the_counters_of_this_process_agree_with_the_c_library() -> None:
    before = os.times()
    cpu_s, resident = KernelCounters().process(os.getpid())
    after = os.times()
    assert before.user + before.system - 0.02 <= cpu_s <= after.user + after.system + 0.02
    assert resident > 1 << 20


def test_a_guest_has_its_own_links_and_taps_in_its_own_direction() -> None:
    guest = GuestView(vm="a", uuid="12345678-0", generation=1, state=GuestState.RUNNING, pid=1, started_ns=0)
    links = {"vms/a-12345678.g1": (1, 2), "vms/a-12345678.g1.nic1.ff": (3, 4), "vms/a-12345678.g12": (9, 9)}
    taps = {"plasma-12345678": (5, 6), "plasma-87654321": (9, 9), "eth0": (9, 9)}
    assert nics_of_guest(guest, links, taps) == [(1, 2), (3, 4), (6, 5)]


def test_an_hour_is_kept_however_often_it_is_sampled() -> None:
    history = History()
    history.add({"gone": Sample(0, 1, 0, 0)}, 0)
    for now_s in range(0, 7201, 5):
        history.add({"vm": Sample(now_s, 1, 0, 0)}, now_s)
    assert [each.at_s for each in history.of("vm")] == list(range(3600, 7201, 10))
    assert history.of("gone") == []
    history.add({"vm": Sample(3615, 1, 0, 0)}, 3615)
    assert [each.at_s for each in history.of("vm")] == [3600, 3610], "the clock was set back"


def test_rates_are_never_computed_across_a_restart_or_a_gap() -> None:
    samples = [
        Sample(0, 1, 0.0, 5, 0, 0, None, None),
        Sample(10, 1, 5.0, 6, 100, 200, None, None),
        Sample(20, 1, 6.0, 6, 50, 200, None, None),  # a disk was removed
        Sample(25, 2, 900.0, 7),  # the VM has moved
        Sample(30, 1, 7.0, 6),  # the old process lingers
        Sample(35, 2, 910.0, 7),
        Sample(200, 2, 920.0, 8),
    ]
    assert points(reversed(samples)) == [
        Point(0, memory=5),
        Point(10, 0.5, 6, 10, 20),
        Point(20, 0.1, 6, None, 0),
        Point(25, memory=7),
        Point(35, 1.0, 7),
        Point(45),
        Point(200, memory=8),
    ]
