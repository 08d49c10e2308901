"""Simulated disk failures: the data that a file loses, and programs whose syncs are intercepted."""

import asyncio
import errno
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from plasmacloud.base.process import ManagedProcess
from plasmacloud.sandbox.disks.protocol import SyncAction, Syncs
from plasmacloud.sandbox.disks.small_disk import SmallDisk, small_disks_problem
from plasmacloud.sandbox.disks.syncs import SupervisedSyncs, syncs_problem
from plasmacloud.sandbox.disks.unsynced import PAGE_BYTES, SECTOR_BYTES, changed, lost_pages, torn
from support.wait import DEADLINE_S, wait_until_async

WRITER = """
import os, sys, time
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
for number in range(100000):
    os.pwrite(file, b"%04d" % number * 1024, 4096 * number)
    try:
        os.fsync(file)
        print(number, "synced", flush=True)
    except OSError as error:
        print(number, error.strerror, flush=True)
    time.sleep(0.005)
"""


def test_changes_are_found_by_sector_and_beyond_the_end() -> None:
    synced = bytes(10 * SECTOR_BYTES)
    written = bytearray(synced + b"new")
    written[SECTOR_BYTES + 7] = written[5 * SECTOR_BYTES - 1] = 1
    assert [*changed(synced, written, SECTOR_BYTES)] == [SECTOR_BYTES, 4 * SECTOR_BYTES, 10 * SECTOR_BYTES]
    assert [*changed(synced, synced, SECTOR_BYTES)] == []


def test_a_torn_write_keeps_half_of_its_sectors() -> None:
    synced, written = b"a" * 4 * SECTOR_BYTES, b"b" * 5 * SECTOR_BYTES + b"c"
    old, arrived, lost = torn(synced, written)
    assert (arrived, lost) == (3, 3)
    assert [(patch.at // SECTOR_BYTES, patch.data[:1], len(patch.data)) for patch in old] == [
        (3, b"a", SECTOR_BYTES),
        (4, b"\0", SECTOR_BYTES),
        (5, b"\0", 1),
    ]


def test_a_failed_sync_loses_whole_pages() -> None:
    synced = b"a" * 100
    ((was, seen),) = lost_pages(synced, synced + b"b" * 100)
    assert (was.at, was.data, seen.data) == (0, b"a" * 100 + bytes(100), b"a" * 100 + b"b" * 100)
    assert len(lost_pages(b"", bytes(1) + b"x" * 2 * PAGE_BYTES)) == 3


Course = Callable[[SupervisedSyncs, ManagedProcess, Callable[[str], Awaitable[list[str]]]], Awaitable[None]]


def content_after(folder: Path, steps: Course, program: str = WRITER) -> bytes:
    """Run the steps against a program that syncs after each page, and return the content of its file."""
    if problem := syncs_problem():
        pytest.skip(problem)

    async def life() -> None:
        syncs = SupervisedSyncs(folder / "supervisor.log")
        words = [*syncs.inside("n1"), sys.executable, "-c", program, str(folder / "file")]
        writer = ManagedProcess("writer", words, log_path=folder / "log", pass_fds=[syncs.nodes.fileno()])

        async def says(text: str) -> list[str]:
            """Wait until the program prints this text, and return all lines."""
            await wait_until_async(lambda: text in writer.log_path.read_text() or not writer.running, text)
            output = writer.log_path.read_text()
            assert text in output
            return output.split("\n")[:-1]

        try:
            writer.start()
            await says("5 synced")
            await steps(syncs, writer, says)
        finally:
            writer.kill()
            syncs.close()

    asyncio.run(life())
    return (folder / "file").read_bytes()


async def wait_for_syncs(syncs: SupervisedSyncs, reached: Callable[[Syncs], bool]) -> Syncs:
    async def counters() -> Syncs | None:
        current = await syncs.request("n1", SyncAction.LOOK)
        return current if reached(current) else None

    return await wait_until_async(counters)


def test_a_failed_sync_is_reported_once_and_loses_its_data(tmp_path: Path) -> None:
    numbers: list[int] = []

    async def steps(
        syncs: SupervisedSyncs, writer: ManagedProcess, says: Callable[[str], Awaitable[list[str]]]
    ) -> None:
        assert (await syncs.request("n1", SyncAction.FAIL)).failed == 0
        lines = await says("Input/output error")
        numbers.extend(int(line.split()[0]) for line in lines if "error" in line)
        await says(f"{numbers[0] + 2} synced")
        writer.kill()
        assert (await syncs.request("n1", SyncAction.POWER_OFF)).lost == 1

    content = content_after(tmp_path, steps)
    (failed,) = numbers
    pages = [content[at : at + 4] for at in range(0, len(content), PAGE_BYTES)]
    assert pages[failed - 1 : failed + 2] == [b"%04d" % (failed - 1), bytes(4), b"%04d" % (failed + 1)]


def test_a_page_that_is_written_again_with_the_same_bytes_is_not_lost(tmp_path):
    """SQLite does this when the next transaction overwrites a failed one in its log with similar content."""
    if subprocess.check_output(["stat", "-f", "-c", "%T", tmp_path], text=True).strip() == "tmpfs":
        pytest.skip("pages of tmpfs are always dirty")
    again = 'as error:\n        os.pwrite(file, b"%04d" % number * 1024, 4096 * number)'

    async def steps(syncs, writer, says):
        await syncs.request("n1", SyncAction.FAIL)
        await says(f"{len(await says('Input/output error')) + 2} synced")
        writer.kill()
        assert (await syncs.request("n1", SyncAction.POWER_OFF)).lost == 0

    assert b"\0" not in content_after(tmp_path, steps, WRITER.replace("as error:", again))


def test_half_of_the_last_write_is_there_after_a_power_loss(tmp_path: Path) -> None:
    async def steps(
        syncs: SupervisedSyncs, writer: ManagedProcess, says: Callable[[str], Awaitable[list[str]]]
    ) -> None:
        await syncs.request("n1", SyncAction.TEAR)
        await wait_for_syncs(syncs, lambda found: found.caught)
        writer.kill()
        found = await syncs.request("n1", SyncAction.POWER_OFF)
        assert (found.file, found.arrived, found.lost) == ("file", 4, 4)

    content = content_after(tmp_path, steps)
    last = (tmp_path / "log").read_text().split("\n")[-2].split()[0]
    assert content[-PAGE_BYTES:] == (b"%04d" % (int(last) + 1)) * 512 + bytes(2048)


def test_slow_syncs_are_delayed_but_succeed(tmp_path: Path) -> None:
    async def steps(
        syncs: SupervisedSyncs, writer: ManagedProcess, says: Callable[[str], Awaitable[list[str]]]
    ) -> None:
        await syncs.request("n1", SyncAction.DELAY, delay_ms=50)
        assert (await wait_for_syncs(syncs, lambda found: found.delayed >= 3)).failed == 0
        before = (await syncs.request("n1", SyncAction.PASS)).seen
        assert before == 0
        await wait_for_syncs(syncs, lambda found: found.seen >= 3 and not found.delayed)

    content_after(tmp_path, steps)


def test_a_filled_disk_refuses_writes_until_it_is_freed(tmp_path: Path) -> None:
    if problem := small_disks_problem():
        pytest.skip(problem)
    folder = tmp_path / "data"

    async def life() -> None:
        disk = SmallDisk("n1", folder, tmp_path)
        try:

            def written(size: int) -> subprocess.CompletedProcess[str]:
                program = f"import pathlib; pathlib.Path('data/file').write_bytes(bytes({size}))"
                argv = [*disk.inside(tmp_path), sys.executable, "-c", program]
                return subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S)

            assert written(100_000).returncode == 0
            space = await disk.fill()
            assert (space.free_bytes, space.refused) == (0, errno.ENOSPC)
            assert "No space left on device" in written(200_000).stderr
            assert (await disk.free()).refused == 0
            assert written(200_000).returncode == 0
        finally:
            disk.close()

    asyncio.run(life())
    assert [*folder.iterdir()] == []
