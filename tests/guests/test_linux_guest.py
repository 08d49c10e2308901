"""The Linux guest under QEMU: it is killed, booted again and shut down, and its disk is inspected and damaged."""

import asyncio
import socket
from pathlib import Path
from typing import NamedTuple

import pytest
from qemu.qmp import QMPClient

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.sparse_files import copy_sparse
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.guests import linux
from plasmacloud.guests.linux import Boot, Commit, TransactionRange, inspect_disk, parse_console
from plasmacloud.guests.linux.data_volume import (
    COLD_EXTENTS,
    COLD_STRIDE_BYTES,
    RINGS,
    VOLUME_BYTES,
    VOLUME_NAME,
    inspect_volume,
)
from plasmacloud.guests.linux.recipes import DATA_OFFSET, SERVICE_PORT
from plasmacloud.vmc.qemu_programs import Qemu, find_qemu
from support.wait import DEADLINE_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class Run(NamedTuple):
    """The disks and the console after one boot."""

    disk: Path
    console: bytes

    @property
    def volume(self) -> Path:
        return self.disk.with_name("volume.raw")

    @property
    def commits(self) -> list[Commit]:
        return [each for each in parse_console(self.console) if isinstance(each, Commit)]


def boot(qemu: Qemu, source: Path, directory: Path, *, shut_down: bool, serial: str, device_options: str = "") -> Run:
    """Boot a copy of a disk, with a NIC and an empty second disk. After 20 commits, shut down or kill the guest."""
    disk, console, monitor = directory / "disk.raw", directory / "console", directory / "qmp"
    copy_sparse(source, disk)
    console.touch()
    with (directory / "volume.raw").open("wb") as volume:
        volume.truncate(VOLUME_BYTES)
    (port,) = free_ports(1)
    argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-display", "none", "-machine", "q35", "-accel", "tcg"]
    argv += ["-cpu", "max", "-m", str(linux.MEMORY_MIB), "-drive", f"if=none,id=disk,format=raw,file={disk}"]
    argv += ["-device", f"virtio-blk-pci,drive=disk{device_options}", "-serial", f"file:{console}"]
    argv += ["-drive", f"if=none,id=data,format=raw,file={volume.name}"]
    argv += ["-device", f"virtio-blk-pci,drive=data,serial={serial}", "-device", "virtio-net-pci,netdev=net,romfile="]
    argv += ["-netdev", f"user,id=net,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:{SERVICE_PORT}"]
    argv += ["-qmp", f"unix:{monitor},server=on,wait=off"]
    process = ManagedProcess("QEMU", argv, log_path=console.with_name("log"), env=qemu.full_environment())

    async def press_power_button() -> None:
        client = QMPClient("test")
        await client.connect(str(monitor))
        await client.execute("system_powerdown")
        await client.disconnect()

    def committed() -> bool:
        assert process.running, process.log_path.read_text()
        assert "FAILED" not in console.read_text(), console.read_text()
        return len(Run(disk, console.read_bytes()).commits) >= 20

    def ask_service() -> list[Boot | Commit]:
        with socket.create_connection(("127.0.0.1", port), DEADLINE_S / 4) as client, client.makefile("rb") as replies:
            client.sendall(b"\n")
            return parse_console(replies.readline())

    process.start()
    try:
        wait_until(committed, "the guest commits", explain=console.read_text)
        if serial == VOLUME_NAME:
            (reply,) = wait_until(ask_service, "the guest answers", tolerate=OSError, explain=console.read_text)
            wait_until(lambda: reply in parse_console(console.read_bytes()), "the reply is an acknowledged commit")
        if shut_down:
            asyncio.run(press_power_button())
            assert process.wait(DEADLINE_S) == 0
    finally:
        process.kill()
    return Run(disk, console.read_bytes())


@pytest.fixture(scope="module")
def crashed(tmp_path_factory) -> Run:
    """The first boot, which runs the reference workload and ends with SIGKILL."""
    try:
        qemu, image = find_qemu(), linux.ensure_image()
    except ConfigError as error:
        pytest.skip(str(error))
    return boot(qemu, image, tmp_path_factory.mktemp("linux"), shut_down=False, serial=VOLUME_NAME)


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
    """This boot also shows that the guest needs no legacy virtio interface, and leaves a user's disk alone."""
    (first,) = inspect_disk(crashed.disk).transactions
    second = boot(
        find_qemu(), crashed.disk, tmp_path, shut_down=True, serial="data", device_options=",disable-legacy=on"
    )
    assert parse_console(second.console)[0] == Boot(2, first.last, 1)
    assert b"SHUTDOWN clean." in second.console
    assert second.volume.stat().st_blocks == 0
    report = inspect_disk(second.disk)
    assert (report.fsck_ok, report.integrity) == (True, "ok"), report
    assert "recovering journal" not in report.fsck_output
    assert report.transactions == (first, TransactionRange(first.last + 1, second.commits[-1].number, 2))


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


def test_the_data_volume_has_its_cold_data_and_the_block_of_each_acknowledged_transaction(crashed):
    report = inspect_volume(crashed.volume)
    assert report.damaged_extents == ()
    last_commit = inspect_disk(crashed.disk).transactions[-1].last
    for ring, contents in zip(RINGS, report.rings, strict=True):
        expected = {commit for commit in crashed.commits if ring.must_hold(commit.number, last_commit)}
        assert set() < expected <= set(contents.intact)


def test_one_wrong_byte_in_a_block_or_in_the_cold_data_is_reported(crashed, tmp_path):
    before = inspect_volume(crashed.volume).rings
    ends = [each.ring.offset_of(each.intact[0].number) + each.ring.block_bytes - 1 for each in before]
    copy_sparse(crashed.volume, tmp_path / "volume")
    with (tmp_path / "volume").open("r+b") as volume:
        for offset in (*ends, 7 * COLD_STRIDE_BYTES + 100_000):
            volume.seek(offset)
            volume.write(b"x")
    report = inspect_volume(tmp_path / "volume")
    assert report.damaged_extents == (7,)
    assert [each.intact for each in report.rings] == [each.intact[1:] for each in before]


def test_a_missing_data_volume_is_reported_as_empty(tmp_path):
    report = inspect_volume(tmp_path / "missing")
    assert len(report.damaged_extents) == COLD_EXTENTS
    assert [each.intact for each in report.rings] == [(), ()]
