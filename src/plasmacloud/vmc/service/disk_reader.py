"""Reads a VM's volumes from its storage servers, as of one moment: for backups and exports."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.waiting import Polling, wait_for_event
from plasmacloud.client import ClientError
from plasmacloud.vmc.model.live_restores import ARRIVALS, STILL_RESTORING
from plasmacloud.vmc.model.records import COPIES, SERVERS, VmSpec, decode_record
from plasmacloud.vmc.model.snapshots import Snapshot, is_rollback_pending
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.service.freeze import while_frozen
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.storage.shared.images.connection import (
    Connection,
    ConnectionLost,
    ImageEndpoint,
    RemoteVolumes,
    open_volumes,
)
from plasmacloud.vmc.storage.shared.images.protocol import (
    DiskNotHere,
    DiskTakenAway,
    ImageRefused,
    ReadDisk,
    ReadSnapshot,
)

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

_FAILOVER_S: Final = 20.0
"""How long a request waits for a disk to get a primary."""
_RETRY_S: Final = 0.5
_SILENCE_S: Final = 3.0
"""A server reports the progress of a long request several times within this time."""

T = TypeVar("T")


@contextlib.asynccontextmanager
async def open_disk(
    client: "Client", spec: VmSpec, tls: "TlsFiles | None", *, since: str = "", keep_checkpoint: bool = True
) -> AsyncIterator[RemoteVolumes]:
    """Fix a point in time of all volumes. Raises `ImageRefused`, also from a read that a failover interrupts."""
    await refuse_during_rollback(client, spec)
    async with contextlib.AsyncExitStack() as stack:

        async def attempt(place: ImageEndpoint, disk: str) -> RemoteVolumes:
            request = ReadDisk(disk=disk, since=since, keep_checkpoint=keep_checkpoint)
            connection = await stack.enter_async_context(Connection(place))
            opened, quiesced = await while_frozen(client, spec, lambda _: connection.ask_first(request))
            return RemoteVolumes(connection, opened, quiesced=quiesced)

        yield await on_primary(client, spec, tls, attempt)


@contextlib.asynccontextmanager
async def open_snapshot(client: "Client", snapshot: Snapshot, tls: "TlsFiles | None") -> AsyncIterator[RemoteVolumes]:
    """Open the volumes of a snapshot. Raises `ImageRefused`."""
    async with open_volumes(await find_holder(client, snapshot, tls), ReadSnapshot(id=snapshot.id)) as volumes:
        yield volumes


async def find_holder(client: "Client", snapshot: Snapshot, tls: "TlsFiles | None") -> ImageEndpoint:
    """Return an online server that has the snapshot. Raises `ImageRefused`."""
    for place in (await image_servers(client, snapshot.pool, tls))[snapshot.pool]:
        if place.server in snapshot.holders:
            return place
    raise ImageRefused(f"no server that has the snapshot {snapshot.name} is online", hint="see `plasma pool list`")


async def find_copies(client: "Client", spec: VmSpec) -> tuple[str, Copies]:
    """Return the name and the replicas of a VM's disk. Raises `ImageRefused` if it has none."""
    stored = (await client.get(COPIES + spec.disk)).first
    if stored is not None and (copies := decode_record(stored.value, Copies)).uuid == spec.uuid:
        return spec.disk, copies
    raise ImageRefused(f"{spec.name} has no disk yet, because it has never been started")


async def refuse_during_rollback(client: "Client", spec: VmSpec) -> None:
    """Raise `ImageRefused` while a VM's volumes may be a mixture of their last state and an earlier one."""
    _, copies = await find_copies(client, spec)
    if copies.restoring or is_rollback_pending(spec.rollback, copies.restored):
        raise ImageRefused(f"{spec.name} is being rolled back to a snapshot", hint="try again when that has finished")
    if ARRIVALS in copies.volumes:
        raise ImageRefused(
            f"{spec.name} {STILL_RESTORING}", hint=f"wait until `plasma vm show {spec.name}` no longer says so"
        )


async def wait_for_volume_changes(client: "Client", spec: VmSpec) -> None:
    """Wait until the volumes that ``spec`` adds or grows exist in that size, so that a copy includes the change.

    The wait ends without an error after the time of a failover, because a change that fails must not prevent a copy.
    """
    wanted = {volume.name: volume.size_bytes for volume in spec.volumes if not volume.deleted}
    async for _ in Polling(_FAILOVER_S, _RETRY_S):
        copies = (await find_copies(client, spec))[1]
        has_volumes = all(copies.volumes.get(name, -1) >= size_bytes for name, size_bytes in wanted.items())
        if has_volumes and copies.size_bytes >= spec.disk_bytes:
            return


async def on_primary(
    client: "Client", spec: VmSpec, tls: "TlsFiles | None", attempt: Callable[[ImageEndpoint, str], Awaitable[T]]
) -> T:
    """Call ``attempt`` with the primary of a VM's disk and the disk's name, and again after a failover."""
    deadline, answered = None, asyncio.Event()

    async def is_working() -> bool:
        """Return whether the server is still the primary, and the process that has the request still answers."""
        answered.clear()
        if (await find_copies(client, spec))[1].server != copies.server:
            return False
        await wait_for_event(answered, _SILENCE_S)
        return answered.is_set()

    while True:
        disk, copies = await find_copies(client, spec)
        places = (await image_servers(client, spec.pool, tls))[spec.pool]
        try:
            for place in places:
                if place.server == copies.server:
                    registration = await find_registration(client, copies.pool, place.server)
                    work = attempt(place._replace(answered=answered), disk)
                    return await while_registered(client, registration, work, is_working)
            raise ConnectionLost(f"the storage server {copies.server} is offline", hint="see `plasma pool list`")
        except ImageRefused as error:
            deadline = deadline or time.monotonic() + _FAILOVER_S
            if not isinstance(error, ConnectionLost | DiskNotHere | DiskTakenAway):
                raise
            if time.monotonic() > deadline:
                if not isinstance(error, DiskNotHere):
                    raise
                said = f"the disk of {spec.name} is not available on {copies.server}"
                raise ImageRefused(f"{said}: {error.hint}" if error.hint else said) from error
        await asyncio.sleep(_RETRY_S)


class Registration(NamedTuple):
    """The lease under which a storage server was registered at one time, or None if it was offline."""

    pool: str
    server: str
    lease: int | None


async def find_registration(client: "Client", pool: str, server: str) -> Registration:
    stored = (await client.get(f"{SERVERS}{pool}/{server}")).first
    return Registration(pool, server, None if stored is None else stored.lease)


async def while_registered(
    client: "Client",
    registration: Registration,
    work: Awaitable[T],
    is_working: Callable[[], Awaitable[bool]] | None = None,
) -> T:
    """Await ``work`` until the server loses this lease, since a machine without power closes no connection.

    Find the registration before connecting. A server that restarts may be back before its absence is noticed. An
    outage of the store ends leases too, so the work continues if ``is_working`` then confirms the server.
    """
    task = asyncio.ensure_future(work)
    try:
        while not (await asyncio.wait({task}, timeout=1.0))[0]:
            with contextlib.suppress(ClientError):
                current = await find_registration(client, registration.pool, registration.server)
                if current.lease is None or current != registration:
                    if is_working is not None and await is_working():
                        registration = current
                    elif not task.done():
                        raise ConnectionLost(f"the storage server {registration.server} has gone offline")
        return task.result()
    finally:
        await cancel_all(task)
