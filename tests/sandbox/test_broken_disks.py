"""The supervisor fails, blocks or starves the writes below one directory, and leaves all others alone."""

import asyncio
import sys

import pytest

from plasmacloud.base.process import ManagedProcess
from plasmacloud.sandbox.disks.protocol import SyncAction
from plasmacloud.sandbox.disks.syncs import SupervisedSyncs, syncs_problem
from support.wait import DEADLINE_S, wait_until_async

WRITER = """
import os, sys, time
def write(file, offset):
    try:
        os.pwrite(file, b"x" * 4096, offset)
        return "ok"
    except OSError as error:
        return error.strerror
inside, outside = (os.open(path, os.O_RDWR | os.O_CREAT) for path in sys.argv[1:])
for number in range(10000):
    end = 4096 * (number + 1)
    print(f"overwrite: {write(inside, 0)}, append: {write(inside, end)}, elsewhere: {write(outside, 0)}")
    time.sleep(0.005)
"""
HEALTHY = "overwrite: ok, append: ok, elsewhere: ok"


@pytest.mark.slow
def test_each_fault_hits_only_its_directory_and_can_be_undone(tmp_path):
    if problem := syncs_problem():
        pytest.skip(problem)
    disk, log = tmp_path / "disk", tmp_path / "log"
    disk.mkdir()

    async def prints(line):
        start = log.stat().st_size
        await wait_until_async(lambda: line in log.read_text()[start:], line)

    async def main():
        syncs = SupervisedSyncs(tmp_path / "supervisor.log")
        words = [*syncs.inside("n1", [tmp_path]), sys.executable, "-uc", WRITER, str(disk / "a"), str(tmp_path / "b")]
        writer = ManagedProcess("writer", words, log_path=log, pass_fds=[syncs.nodes.fileno()])
        try:
            writer.start()
            await prints(HEALTHY)
            await syncs.request("n1", SyncAction.ERROR, directory=str(disk))
            await prints("overwrite: Input/output error, append: Input/output error, elsewhere: ok")
            await syncs.request("n1", SyncAction.FULL, directory=str(disk))
            await prints("overwrite: ok, append: No space left on device, elsewhere: ok")
            await syncs.request("n1", SyncAction.HANG, directory=str(disk))

            async def hangs():
                return (await syncs.request("n1", SyncAction.LOOK)).delayed

            await wait_until_async(hangs)
            printed = log.read_text()
            await asyncio.sleep(0.1)
            assert log.read_text() == printed
            await syncs.request("n1", SyncAction.PASS)
            await prints(HEALTHY)
        finally:
            writer.kill()
            syncs.close()

    asyncio.run(asyncio.wait_for(main(), DEADLINE_S))
