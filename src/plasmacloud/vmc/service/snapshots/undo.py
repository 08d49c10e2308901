"""Keeps the data that a request is about to destroy in a snapshot that expires. See `vmc.model.trash`."""

import contextlib
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.waiting import Polling
from plasmacloud.client import ClientError
from plasmacloud.vmc.model.live_restores import ARRIVALS, STILL_RESTORING
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.model.trash import expires, undo_snapshot_name
from plasmacloud.vmc.service.snapshots.operations import (
    MAX_SNAPSHOTS,
    discard_snapshot,
    ensure_snapshot,
    find_snapshot,
    read_snapshots,
    read_spec,
)
from plasmacloud.vmc.service.vms.deletion import check_trash_space
from plasmacloud.vmc.service.vms.errors import CannotUndo
from plasmacloud.vmc.service.vms.live_inventory import read_cluster
from plasmacloud.vmc.storage.shared.disks.temporary_snapshots import lease_of
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused
from plasmacloud.vmc.storage.shared.images.snapshot_records import amend_snapshot

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

_REPLICATION_S: Final = 60.0
"""How much longer than the primary the secondaries may take to get the snapshot."""
_POLL_S: Final = 0.1


async def check_undo(client: "Client", spec: VmSpec, option: str) -> None:
    """Raise `CannotUndo` if it is already clear that a snapshot would fail. ``option`` does without the snapshot."""
    replicas = (await read_cluster(client)).replicas
    if (copies := replicas.copies.get(spec.disk)) is not None and ARRIVALS in copies.volumes:
        raise CannotUndo(spec.name, f"it {STILL_RESTORING}", option)
    check_trash_space(replicas, spec, option)


async def trash_snapshot(client: "Client", vm: str, name: str, option: str) -> None:
    """Delete a snapshot by turning it into one that expires. Raises `VmError`; ``option`` deletes it permanently.

    One that has no data, is temporary, or already belongs to the trash is deleted at once. No quota or limit counts
    deleted snapshots, so a script that rotates them must not pile them up: a VM keeps the latest `MAX_SNAPSHOTS`.
    """
    spec, _ = await read_spec(client, vm)
    snapshot = await find_snapshot(client, spec, name, usable=False)
    if not snapshot.holders or lease_of(name) or expires(name):
        await discard_snapshot(client, snapshot.key)
        return
    check_trash_space((await read_cluster(client)).replicas, spec, option)
    trashed = sorted((it for it in await read_snapshots(client, spec) if it.trashed_ns), key=lambda it: -it.trashed_ns)
    for surplus in trashed[MAX_SNAPSHOTS - 1 :]:
        await discard_snapshot(client, surplus.key)
    description = ": ".join(filter(None, (f"the deleted snapshot {name}", snapshot.description)))
    changes = {"name": undo_snapshot_name(), "description": description, "trashed_ns": time.time_ns()}
    await amend_snapshot(client, snapshot.key, lambda it: replace(it, **changes) if it.name == name else it)


@contextlib.asynccontextmanager
async def keeping(
    client: "Client", spec: VmSpec, name: str, description: str, tls: "TlsFiles | None", option: str
) -> AsyncIterator[Snapshot]:
    """Yield a new snapshot once every online replica has it. It is deleted again if the block certainly fails."""
    began_s = time.monotonic()
    try:
        await ensure_snapshot(client, spec, name, description, tls)
    except ImageRefused as error:
        raise CannotUndo(spec.name, str(error), option) from error
    snapshot = await find_snapshot(client, spec, name)
    try:
        async for _ in Polling(time.monotonic() - began_s + _REPLICATION_S, _POLL_S):
            replicas, snapshot = (await read_cluster(client)).replicas, await find_snapshot(client, spec, name)
            check_trash_space(replicas, spec, option)
            complete = replicas.copies[spec.disk].complete if spec.disk in replicas.copies else ()
            if not (lacking := sorted((replicas.servers.keys() & complete) - set(snapshot.holders))):
                break
        else:
            raise CannotUndo(spec.name, f"{', '.join(lacking)} has not stored the snapshot in time", option)
        yield snapshot
    except PlasmaError as error:
        if not isinstance(error, ClientError) and error.exit_code is not ExitCode.OUTCOME_UNKNOWN:
            with contextlib.suppress(PlasmaError):  # It would expire anyway.
                await discard_snapshot(client, snapshot.key)
        raise
