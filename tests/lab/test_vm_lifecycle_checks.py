"""The checks of `vm-lifecycle` notice each way in which a guest's data can be wrong."""

import shutil
import struct
import subprocess
from pathlib import Path

import pytest

from plasmacloud.guests import ticker, uefi_ticker
from plasmacloud.lab.targets.vmc.lifecycle.checks import check_boots, disk_flaws
from plasmacloud.lab.targets.vmc.lifecycle.observations import BootSeen, Restore
from plasmacloud.verify.checks import Verdict

FIRST = BootSeen(1, "vm", ((8, 0), (2, 0)), last_tick=100)
ROLLBACK = [Restore("vm", 1, least=40, most=50, used_disks=2)]


@pytest.mark.parametrize(
    ("ticks", "restores", "finding"),
    [
        ((101, 100), [], ""),
        ((99, 99), [], "but tick 100 was acknowledged"),
        ((100, 0), [], "found data on 1 of 2 disks"),
        ((102, 100), [], "at different moments"),
        ((45, 44), ROLLBACK, ""),
        ((100, 100), ROLLBACK, "its snapshot was taken before tick 50"),
        ((39, 39), ROLLBACK, "but tick 40 was acknowledged"),
        ((100, 100), [Restore("clone", 0, 40, 50, 2)], "did not boot"),
    ],
)
def test_a_boot_must_find_the_acknowledged_or_restored_ticks(ticks, restores, finding):
    check = check_boots([FIRST, BootSeen(1, "vm", tuple(zip((8, 2), ticks, strict=True)))], restores)
    assert check.verdict is (Verdict.FAIL if finding else Verdict.PASS)
    assert finding in "".join(check.findings)


def disk(ticks, last):
    data = bytearray(uefi_ticker.DISK_BYTES)
    sectors = {ticker.RING_SECTOR + tick: tick for tick in ticks} | {1: max(ticks), len(data) // 512 - 1: last}
    for sector, tick in sectors.items():
        struct.pack_into("<5I", data, sector * 512, ticker.MAGIC, tick, 1, 0, ticker.MAGIC ^ tick ^ 1)
    return bytes(data)


def test_missing_ticks_on_an_exported_disk_are_reported():
    assert disk_flaws(disk([5, 6, 7], 7), 7, first_tick=5) == ()
    assert disk_flaws(disk([5, 7], 7), 7, first_tick=5) == ("tick 6 is missing",)
    assert "was acknowledged and is lost" in disk_flaws(disk([5, 6, 7], 7), 8, first_tick=5)[0]
    assert "its last sector has tick 0" in disk_flaws(disk([5, 6, 7], 0), 7, first_tick=5)[0]


def test_the_uefi_ticker_binary_matches_its_source(tmp_path):
    if not shutil.which("as") or "elf_x86_64" not in subprocess.getoutput("ld -V"):
        pytest.skip("there is no assembler for x86-64 (binutils)")
    subprocess.run(["as", "--64", "-o", tmp_path / "o", Path(uefi_ticker.__file__).with_suffix(".s")], check=True)
    subprocess.run(["objcopy", "-O", "binary", "-j", ".text", tmp_path / "o", tmp_path / "bin"], check=True)
    assert (tmp_path / "bin").read_bytes() == uefi_ticker.PROGRAM
