"""Operations that wait for the pool wake up when a record changes, and regularly without a change."""

import asyncio

from plasmacloud.client import Client
from plasmacloud.vmc.service import record_changes
from plasmacloud.vmc.service.record_changes import watching
from support.wait import DEADLINE_S


def test_a_change_ends_one_wait_even_if_it_precedes_the_wait(vm_store, monkeypatch):
    async def main():
        async with Client(vm_store.endpoints, timeout=DEADLINE_S) as client, watching(client, "a", "c") as changed:
            monkeypatch.setattr(record_changes, "_LONGEST_WAIT_S", 10 * DEADLINE_S)
            await client.put("c", "1")
            await asyncio.wait_for(changed(), DEADLINE_S)
            waiting = asyncio.create_task(changed())
            await client.put("b", "not watched")
            assert not waiting.done()
            await client.delete("c")
            await asyncio.wait_for(waiting, DEADLINE_S)

            monkeypatch.setattr(record_changes, "_LONGEST_WAIT_S", 0.01)
            await asyncio.wait_for(changed(), DEADLINE_S)

    asyncio.run(main())
