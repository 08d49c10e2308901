"""Freezes a guest's file systems through its guest agent, so that a snapshot or a backup finds them clean.

The request is a record on a lease. If the caller dies, the lease ends and the host thaws the guest; it also does so
after the VM's freeze timeout in any case.
"""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeVar

from plasmacloud.client import Txn, missing, put
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import Freeze, Report, RunState, VmSpec

if TYPE_CHECKING:
    from plasmacloud.client import Client

_LEASE_S: Final = 5
_REPORT_S: Final = 5.0
_WINDOWS_HOLDS_S: Final = 10.0
"""Windows resumes its writes after this time, whether or not it has been thawed."""

T = TypeVar("T")


async def while_frozen(client: "Client", spec: VmSpec, fix: Callable[[bool], Awaitable[T]]) -> tuple[T, bool]:
    """Call ``fix`` with the result of `frozen`, as the VM's settings allow. Also return whether the freeze lasted."""
    if not spec.freeze:
        return await fix(False), False
    now = asyncio.get_running_loop().time
    ends_s = now() + Freeze(uuid="", id="", timeout_s=spec.freeze_timeout_s).ends_within_s
    async with frozen(client, spec.name, spec.freeze_timeout_s) as is_frozen:
        if spec.devices.guest_type == "windows":
            ends_s = min(ends_s, now() + _WINDOWS_HOLDS_S)
        return await fix(is_frozen), is_frozen and now() < ends_s


@contextlib.asynccontextmanager
async def frozen(client: "Client", vm: str, timeout_s: float = 0.0) -> AsyncIterator[bool]:
    """Keep the VM's file systems frozen inside the block, if possible, and yield whether they are.

    This yields False for a VM that does not run, has no guest agent, fails to freeze, or is being frozen by another
    caller. Raises `ClientError`.
    """
    report = await _report(client, vm)
    if report is None or not await _can_freeze(client, vm, report):
        yield False
        return
    key, request = records.FREEZES + vm, Freeze(uuid=report.uuid, id=secrets.token_hex(8), timeout_s=timeout_s)
    async with client.lease(_LEASE_S) as lease:
        write = put(key, records.encode_record(request), lease=lease.id)
        requested = (await client.txn(Txn().when(missing(key)).then(write))).succeeded
        yield requested and await _becomes_frozen(client, vm, request)


async def _can_freeze(client: "Client", vm: str, report: Report) -> bool:
    """Return whether the guest can answer. One that is paused for a disk move does so when it has resumed."""
    if report.state is RunState.PAUSED and (spec := (await client.get(records.VMS + vm)).first):
        return report.guest.agent and not records.decode_record(spec.value, VmSpec).paused
    return report.state is RunState.RUNNING and report.guest.agent


async def _becomes_frozen(client: "Client", vm: str, request: Freeze) -> bool:
    with contextlib.suppress(TimeoutError):
        async with (
            asyncio.timeout(request.begins_within_s + _REPORT_S),
            client.mirror([key := records.REPORTS + vm]) as mirror,
        ):
            while key in mirror.view:
                revision, report = mirror.revision, records.decode_record(mirror.view[key].value, Report)
                if not await _can_freeze(client, vm, report):
                    break
                if request.id in (report.guest.frozen, report.guest.not_frozen):
                    return report.guest.not_frozen != request.id
                await mirror.changed(revision)
    return False


async def _report(client: "Client", vm: str) -> Report | None:
    found = (await client.get(records.REPORTS + vm)).first
    return None if found is None else records.decode_record(found.value, Report)
