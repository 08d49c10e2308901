"""A store client that loses responses, and helpers for testing VM requests without a controller."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from plasmacloud.client import Client, OutcomeUnknown, Txn, TxnResult, Unavailable
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import VmSpec, encode_record
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.service import vms
from support.store import Store
from support.wait import DEADLINE_S


class UnreliableClient:
    """A client that runs ``before_write`` before its next write, and loses the responses to some writes."""

    def __init__(self, client: Client, *, lost_answers: int = 0, then_away: bool = False) -> None:
        self._client = client
        self._lost_answers = lost_answers
        self._then_away = then_away
        self.away = False
        self.before_write: Callable[[], Awaitable[Any]] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    async def txn(self, txn: Txn) -> TxnResult:
        if self.away:
            raise Unavailable("there is no leader")
        if txn.read_only:
            return await self._client.txn(txn)
        if self.before_write is not None:
            happens, self.before_write = self.before_write, None
            await happens()
        result = await self._client.txn(txn)
        if self._lost_answers:
            self._lost_answers -= 1
            self.away = self._then_away
            raise OutcomeUnknown("the connection broke before the answer came")
        return result


def with_client(store: Store, work: Callable[[Client], Awaitable[None]]) -> None:
    async def main() -> None:
        async with Client(store.endpoints, timeout=DEADLINE_S) as client:
            await client.put(records.POOLS + "default", encode_record(PoolRecord(name="default", address="a:1")))
            await work(client)

    asyncio.run(main())


async def spec_of(client: Client, name: str) -> VmSpec:
    spec = (await vms.read_inventory(client)).vms[name].spec
    assert spec is not None
    return spec
