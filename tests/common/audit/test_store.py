"""The audit chain in a real store: concurrent writers, damage and retention."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from plasmacloud.client import Client
from plasmacloud.common.audit import entries, store
from plasmacloud.common.audit.chain import Verification, read
from plasmacloud.common.audit.entries import AuditOutcome, Event, Link
from support.store import ChainFire, Etcd, Store
from support.wait import DEADLINE_S

DAY_S = 24 * 3600.0


@pytest.fixture(params=[Etcd, ChainFire], ids=["etcd", "chainfire"])
def running(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    with request.param(tmp_path) as running:
        yield running


def event(what: str, at_s: float) -> Event:
    return Event(at_s=at_s, service="vm", who="ann", what=what, outcome=AuditOutcome.DONE)


async def read_all(client: Client) -> tuple[list[bytes], Verification]:
    """Read and verify all retained entries."""
    forgotten, head = await store.read_ends(client)
    verification, lines = Verification(forgotten), []
    while page := await store.read_after(client, verification.at.number, 2):
        verification.verify(page)
        lines += page
    assert verification.at == head
    return lines, verification


def test_concurrent_writers_append_every_entry_once_to_one_chain(running: Store) -> None:
    async def main() -> None:
        async with Client(running.endpoints, timeout=DEADLINE_S) as client:
            names = [[f"{writer}.{number}" for number in range(writer + 1)] for writer in range(8)]
            await asyncio.gather(*(store.append(client, [event(name, 0.0) for name in batch]) for batch in names))
            lines, _ = await read_all(client)
            assert sorted(read(line).what for line in lines) == sorted(name for batch in names for name in batch)
            assert await store.read_after(client, 10, 1000) == lines[10:], "also from within a batch"
            newest = await store.read_before(client, len(lines) + 1, 1)
            assert lines[-len(newest) :] == newest
            assert await store.read_before(client, read(newest[0]).number, 1000) == lines[: -len(newest)]

    asyncio.run(asyncio.wait_for(main(), DEADLINE_S))


def test_a_damaged_log_accepts_new_entries_without_overwriting_any(running: Store) -> None:
    async def main() -> None:
        async with Client(running.endpoints, timeout=DEADLINE_S) as client:
            await store.append(client, [event("a", 0.0), event("b", 0.0)])
            await client.put(entries.HEAD, b"\xff")
            await store.append(client, [event("c", 0.0)])
            lines, _ = await read_all(client)
            assert [read(line).what for line in lines] == ["a", "b", "c"]
            (first, _) = (await client.get(entries.ENTRIES, prefix=True)).kvs
            await client.put(first.key, b"\xff")
            assert await store.forget(client, time.time(), DAY_S), "a damaged entry must also be pruned"

    asyncio.run(asyncio.wait_for(main(), DEADLINE_S))


def test_the_log_still_verifies_after_old_entries_are_pruned(running: Store) -> None:
    async def main() -> None:
        now_s = time.time()
        async with Client(running.endpoints, timeout=DEADLINE_S) as client:
            for days in (5, 4, 3, 2, 1):
                await store.append(client, [event(f"{days} days ago", now_s - days * DAY_S)])
            assert not await store.forget(client, now_s, 4.5 * DAY_S), (
                "pruning is logged, so it must not run for every expired entry"
            )
            assert await store.forget(client, now_s, 2.5 * DAY_S)
            lines, verification = await read_all(client)
            assert [read(line).what for line in lines] == [
                "2 days ago",
                "1 days ago",
                "remove the entries up to 3 for their age",
            ]
            forgotten, _ = await store.read_ends(client)
            assert verification.forgotten == forgotten == Link(3, read(lines[0]).previous)
            assert not await store.forget(client, now_s, 2.5 * DAY_S)
            assert len((await client.get(entries.ENTRIES, prefix=True)).kvs) == 3

    asyncio.run(asyncio.wait_for(main(), DEADLINE_S))
