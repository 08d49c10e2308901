"""The log behaves the same with thread workers and with workers on the event loop."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
from fault_disk import FaultDisk
from log_model import DIRECTORY, IDENTITY, contents, entry, recovered_contents
from loop_workers import LoopWorkers

from plasmacloud.base.errors import StorageError
from plasmacloud.raft_storage import wal_pool
from plasmacloud.raft_storage.entry import HardState
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.raft_storage.wal_errors import DiskFull, WriteFailed
from plasmacloud.raft_storage.workers import Report, ThreadWorker
from support.wait import DEADLINE_S


def run(main: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await main()

    asyncio.run(bounded())


def open_on_the_loop(disk: FaultDisk, seed: int = 0) -> Wal:
    return Wal.open(
        DIRECTORY, identity=IDENTITY, disk=disk, workers=LoopWorkers(seed), segment_bytes=4096, window_bytes=1 << 20
    )


async def fill(wal: Wal, last: int, acknowledged: list[int]) -> None:
    for i in range(1, last + 1):
        wal.append(HardState(1, 0, i - 1), [entry(i)], lambda i=i: acknowledged.append(i))  # type: ignore[misc]
        if i % 3 == 0:
            await asyncio.sleep(0)


async def spin_until(condition: Callable[[], bool]) -> None:
    """Check after every turn of the event loop, because the state may last for only a few turns."""
    while not condition():
        await asyncio.sleep(0)


@pytest.mark.parametrize("seed", range(5))
def test_loop_workers_write_in_order_without_threads(seed: int) -> None:
    async def main() -> None:
        before = set(threading.enumerate())  # Threads of earlier tests may end meanwhile.
        disk, acknowledged = FaultDisk(seed), list[int]()
        wal = open_on_the_loop(disk, seed)
        await fill(wal, 200, acknowledged)
        assert len(acknowledged) < 200, "nothing was waited for"
        await spin_until(lambda: len(acknowledged) == 200)
        assert acknowledged == list(range(1, 201))
        assert wal.metrics.groups < 200, "what gathers while a group is written is the next group"
        assert recovered_contents(disk.power_loss(lambda: False)) == contents(wal)
        wal.mark(190, 1, b"conf")
        wal.close()
        assert recovered_contents(disk).mark.index == 190
        assert set(threading.enumerate()) <= before

    run(main)


def test_close_completes_and_acknowledges_pending_writes() -> None:
    async def main() -> None:
        disk, acknowledged = FaultDisk(), list[int]()
        wal = open_on_the_loop(disk)
        await fill(wal, 7, acknowledged)
        wal.close()
        assert acknowledged == list(range(1, 8))
        assert recovered_contents(disk).last_index == 7

    run(main)


def test_loop_workers_stop_writing_after_the_first_failure() -> None:
    async def main() -> None:
        disk, acknowledged, fatal = FaultDisk(), list[int](), list[StorageError]()
        wal = open_on_the_loop(disk)
        wal.on_fatal = fatal.append
        await fill(wal, 3, acknowledged)
        await spin_until(lambda: len(acknowledged) == 3)

        def fail_once(name: str, path: Path) -> None:
            if name == "fdatasync":
                disk.fault = lambda name, path: None
                raise OSError(5, "Input/output error")

        disk.fault = fail_once
        for i in range(4, 20):
            wal.append(None, [entry(i)], lambda i=i: acknowledged.append(i))  # type: ignore[misc]
        await spin_until(lambda: bool(fatal))
        syncs = wal.metrics.syncs
        with pytest.raises(WriteFailed, match="Input/output"):
            wal.append(None, [entry(20)])
        wal.close()
        assert (acknowledged, len(fatal), wal.metrics.syncs) == ([1, 2, 3], 1, syncs)

    run(main)


def test_loop_workers_report_a_full_disk_and_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_pool, "_RETRY_S", 0.001)

    async def main() -> None:
        disk, space = FaultDisk(), list[StorageError | None]()
        wal = open_on_the_loop(disk)
        wal.on_space = space.append
        disk.free_bytes = 100
        wal.append(None, [entry(1)])
        await spin_until(lambda: bool(space))
        assert isinstance(space[0], DiskFull)
        disk.free_bytes = 10_000
        await spin_until(lambda: len(space) == 2)
        assert space[1] is None
        wal.close()

    run(main)


def test_a_wake_during_a_job_makes_the_thread_run_again() -> None:
    todo, done = list[int](), list[list[int]]()
    begun, go_on, reported = threading.Event(), threading.Event(), threading.Semaphore(0)

    def work() -> Report | None:
        piece, todo[:] = todo[:], []
        if not piece:
            return None
        begun.set()
        assert go_on.wait(DEADLINE_S)
        done.append(piece)
        return reported.release

    worker = ThreadWorker("test", work)
    todo.append(1)
    worker.wake()
    assert begun.wait(DEADLINE_S)
    todo.extend([2, 3])
    worker.wake()
    worker.wake()
    go_on.set()
    assert reported.acquire(timeout=DEADLINE_S)
    assert reported.acquire(timeout=DEADLINE_S)
    assert done == [[1], [2, 3]]
    todo.append(4)  # There is no wake-up for this item, so `stop` must process it.
    assert worker.stop(10)
    assert done == [[1], [2, 3], [4]]
    assert "test" not in [thread.name for thread in threading.enumerate()]


def test_a_delayed_wake_makes_the_thread_retry() -> None:
    tries: list[int] = []
    enough = threading.Event()

    def work() -> Report | None:
        tries.append(1)
        if len(tries) >= 3:
            enough.set()
            return None
        return lambda: worker.wake(0.001)

    worker = ThreadWorker("test", work)
    worker.wake()
    assert enough.wait(DEADLINE_S)
    assert worker.stop(10)
