"""Bulk writes in transactions of bounded size, to a store that has no other writer.

Every operation sets or deletes a key unconditionally, so a transaction with an unknown outcome is simply retried.
"""

import asyncio
from collections.abc import Sequence
from types import TracebackType
from typing import Final, Self

from plasmacloud.base.tasks import cancel_all
from plasmacloud.client.client import Client
from plasmacloud.client.errors import NotExecuted, OutcomeUnknown, RequestRefused
from plasmacloud.client.ops import Delete, Put, Txn

MAX_OPS: Final = 100
"""The maximum number of operations per transaction. The API allows 128."""
_MAX_BYTES: Final = 1 << 20
_OP_BYTES: Final = 64  # overhead per operation, besides key and value
_MAX_IN_FLIGHT: Final = 8  # concurrent transactions
_RETRY_TIMEOUT_S: Final = 60.0
_PAUSE_S: Final = 0.2


class StoreWriter:
    """Batches writes into transactions. Leaving ``async with`` waits for everything passed to `add`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._ops: list[Put | Delete] = []
        self._size_bytes = 0
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if error is None:
                await self._begin()
                while self._tasks:
                    await self._wait()
        finally:
            await cancel_all(*self._tasks)

    async def add(self, op: Put | Delete) -> None:
        """Queue an operation to be written in any order. Waits while too many transactions are in flight."""
        size = _size(op)
        if len(self._ops) == MAX_OPS or self._size_bytes + size > _MAX_BYTES:
            await self._begin()
        self._ops.append(op)
        self._size_bytes += size

    async def _begin(self) -> None:
        while len(self._tasks) >= _MAX_IN_FLIGHT:
            await self._wait()
        if self._ops:
            self._tasks.add(asyncio.create_task(self._write(self._ops)))
        self._ops, self._size_bytes = [], 0

    async def _wait(self) -> None:
        done, self._tasks = await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()

    async def write(self, ops: Sequence[Put | Delete]) -> None:
        """Write operations in order, in a single transaction if they fit."""
        begin = size_bytes = 0
        for at, op in enumerate(ops):
            size = _size(op)
            if at > begin and (at - begin == MAX_OPS or size_bytes + size > _MAX_BYTES):
                await self._write(ops[begin:at])
                begin, size_bytes = at, 0
            size_bytes += size
        if ops:
            await self._write(ops[begin:])

    async def _write(self, ops: Sequence[Put | Delete]) -> None:
        loop = asyncio.get_running_loop()
        until = loop.time() + _RETRY_TIMEOUT_S
        while True:
            try:
                first = ops[0]
                if len(ops) == 1 and isinstance(first, Put):  # a transaction would make the largest values too large
                    await self._client.put(first.key, first.value, lease=first.lease)
                else:
                    await self._client.txn(Txn().then(*ops))
                return
            except (NotExecuted, OutcomeUnknown):
                if loop.time() > until:
                    raise
                await asyncio.sleep(_PAUSE_S)
            except RequestRefused as error:
                largest = max(ops, key=_size)
                hint = f"start the members with --max-request-bytes {_size(largest)} or more"
                raise RequestRefused(
                    f"{error} (largest key-value pair in the batch: {largest.key!r})",
                    code=error.code,
                    reason=error.reason,
                    attempts=error.attempts,
                    hint=hint if _size(largest) > _MAX_BYTES and _is_too_large(error) else error.hint,
                ) from error


def _is_too_large(error: RequestRefused) -> bool:
    return "too large" in str(error) or "larger than" in str(error)


def _size(op: Put | Delete) -> int:
    return _OP_BYTES + len(op.key) + (len(op.value) if isinstance(op, Put) else 0)
