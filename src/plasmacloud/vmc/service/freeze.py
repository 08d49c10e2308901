"""Freezes a guest's file systems through its guest agent, so that a snapshot or a backup finds them clean.

The request is a record on a lease. If the caller dies, the lease ends and the host thaws the guest; it also does so
after a minute in any case.
"""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final

from plasmacloud.client import Txn, missing, put
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import Freeze, Report, RunState

if TYPE_CHECKING:
    from plasmacloud.client import Client

_LEASE_S: Final = 5
_FROZEN_WITHIN_S: Final = 25.0


@contextlib.asynccontextmanager
async def frozen(client: "Client", vm: str) -> AsyncIterator[bool]:
    """Keep the VM's file systems frozen inside the block, if possible, and yield whether they are.

    This yields False for a VM that does not run, has no guest agent, fails to freeze, or is being frozen by another
    caller. Raises `ClientError`.
    """
    report = await _report(client, vm)
    if report is None or not _can_freeze(report):
        yield False
        return
    key, request = records.FREEZES + vm, Freeze(uuid=report.uuid, id=secrets.token_hex(8))
    async with client.lease(_LEASE_S) as lease:
        write = put(key, records.encode_record(request), lease=lease.id)
        requested = (await client.txn(Txn().when(missing(key)).then(write))).succeeded
        yield requested and await _becomes_frozen(client, vm, request.id)


def _can_freeze(report: Report) -> bool:
    return report.state is RunState.RUNNING and report.guest.agent


async def _becomes_frozen(client: "Client", vm: str, request: str) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_FROZEN_WITHIN_S), client.mirror([key := records.REPORTS + vm]) as mirror:
            while key in mirror.view and _can_freeze(report := records.decode_record(mirror.view[key].value, Report)):
                if request in (report.guest.frozen, report.guest.not_frozen):
                    return report.guest.not_frozen != request
                await mirror.changed(mirror.revision)
    return False


async def _report(client: "Client", vm: str) -> Report | None:
    found = (await client.get(records.REPORTS + vm)).first
    return None if found is None else records.decode_record(found.value, Report)
