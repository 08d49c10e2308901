"""The Linux guest under QEMU: it is killed, booted again and shut down, and its disk is inspected and damaged."""

import asyncio
import time
from pathlib import Path
from typing import NamedTuple

import pytest
from qemu.qmp import QMPClient

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.sparse_files import copy_sparse
from plasmacloud.base.process import ManagedProcess
from plasmacloud.guests import linux
from plasmacloud.guests.linux import Boot, Commit, TransactionRange, inspect_disk, parse_console
from plasmacloud.guests.linux.recipes import DATA_OFFSET
from plasmacloud.vmc.qemu_programs import Qemu, find_qemu

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

BOOT_S = 120.0


class Run(NamedTuple):
    """The disk and the console after one boot."""

    disk: Path
    console: bytes

    @property
    def commits(self) -> list[Commit]:
        return [each for each in parse_console(self.console) if isinstance(each, Commit)]


def boot(qemu: Qemu, source: Path, directory: Path, *, shut_down: bool, device_options: str = "") -> Run:
    """Boot a copy of a disk and wait for five commits. Then press the power button or kill QEMU."""
    disk, console, monitor = directory / "disk.raw", directory / "console", directory / "qmp"
    copy_sparse(source, disk)
    console.touch()
    argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-display", "none", "-machine", "q35", "-accel", "tcg"]
    argv += ["-cpu", "max", "-m", str(linux.MEMORY_MIB), "-drive", f"if=none,id=disk,format=raw,file={disk}"]
    argv += ["-device", f"virtio-blk-pci,drive=disk{device_options}", "-serial", f"file:{console}"]
    argv += ["-qmp", f"unix:{monitor},server=on,wait=off"]
    process = ManagedProcess("QEMU", argv, log_path=console.with_name("log"), env=qemu.full_environment())

    async def press_power_button() -> None:
        client = QMPClient("test")
        await client.connect(str(monitor))
        await client.execute("system_powerdown")
        await client.disconnect()

    process.start()
    try:
        deadline = time.monotonic() + BOOT_S
        while len(Run(disk, console.read_bytes()).commits) < 5:
            assert process.running, process.log_path.read_text()
            assert time.monotonic() < deadline, console.read_text()
            time.sleep(0.05)
        if shut_down:
            asyncio.run(press_power_button())
            assert process.wait(BOOT_S) == 0
    finally:
        process.kill()
    return Run(disk, console.read_bytes())


@pytest.fixture(scope="module")
def crashed(tmp_path_factory) -> Run:
    """The first boot, which ends with SIGKILL."""
    try:
        qemu, image = find_qemu(), linux.ensure_image()
    except ConfigError as error:
        pytest.skip(str(error))
    return boot(qemu, image, tmp_path_factory.mktemp("linux"), shut_down=False)


def damaged(run: Run, directory: Path, offset: int, data: bytes) -> Path:
    copy_sparse(run.disk, disk := directory / "damaged.raw")
    with disk.open("r+b") as file:
        file.seek(offset)
        file.write(data)
    return disk


def test_a_crashed_disk_has_every_acknowledged_transaction_and_is_not_modified(crashed):
    before = crashed.disk.stat().st_mtime_ns
    report = inspect_disk(crashed.disk)
    assert (report.fsck_ok, report.integrity, report.wrong_payloads) == (True, "ok", 0), report
    assert "recovering journal" in report.fsck_output
    assert parse_console(crashed.console)[:2] == [Boot(1, 0, 0), Commit(1, 1)]
    assert all(map(report.contains, crashed.commits))
    assert not report.contains(Commit(1, 2))
    assert crashed.disk.stat().st_mtime_ns == before


def test_the_next_boot_continues_after_the_highest_number_and_shuts_down_cleanly(crashed, tmp_path):
    """This boot also shows that the guest does not need the legacy virtio interface."""
    (found,) = inspect_disk(crashed.disk).transactions
    second = boot(find_qemu(), crashed.disk, tmp_path, shut_down=True, device_options=",disable-legacy=on")
    assert parse_console(second.console)[0] == Boot(2, found.last, 1)
    assert b"SHUTDOWN clean." in second.console
    report = inspect_disk(second.disk)
    assert (report.fsck_ok, report.integrity) == (True, "ok"), report
    assert "recovering journal" not in report.fsck_output
    assert report.transactions == (found, TransactionRange(found.last + 1, second.commits[-1].number, 2))


def test_a_damaged_write_ahead_log_shows_as_missing_transactions(crashed, tmp_path):
    payload_of_third = crashed.disk.read_bytes().index(b"%016x" % 3, DATA_OFFSET)
    report = inspect_disk(damaged(crashed, tmp_path, payload_of_third, b"damage"))
    assert (report.fsck_ok, report.integrity, report.transactions) == (True, "ok", (TransactionRange(1, 2, 1),))


def test_a_damaged_database_is_reported(crashed, tmp_path):
    header = crashed.disk.read_bytes().index(b"SQLite format 3\0", DATA_OFFSET)
    report = inspect_disk(damaged(crashed, tmp_path, header, b"damage"))
    assert report.fsck_ok
    assert report.integrity != "ok"


@pytest.mark.parametrize("length", [2048, 8 << 20])
def test_a_damaged_file_system_is_reported(crashed, tmp_path, length):
    report = inspect_disk(damaged(crashed, tmp_path, DATA_OFFSET, b"\xa5" * length))
    assert not report.fsck_ok, report.fsck_output


def test_an_empty_file_is_reported(crashed, tmp_path):
    (tmp_path / "empty").touch()
    report = inspect_disk(tmp_path / "empty")
    assert (report.fsck_ok, report.transactions) == (False, ())
    assert "no readable ledger.db" in report.integrity
