"""Which part of a destination belongs to which cluster.

The first cluster owns the top level, where earlier releases kept everything. Each further cluster has a complete
destination of its own in ``clusters/ID``, so clusters share no backups, chunks, locks or retention rules.
"""

import contextlib
import re
import secrets
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.backup.destinations import BackupDestination, open_destination
from plasmacloud.backup.management.copy_retention import RULES as COPY_RULES
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, ClientError, Txn, missing, put
from plasmacloud.control.silence import RESUME_COMMAND, is_silent

CLUSTER: Final = store_keys.BACKUP + "cluster"
_OWNER: Final = "owner"
_ID: Final = re.compile(r"[0-9a-f]{16}")
_FIRST: Final = "/clusters/first"
"""Appended to a shared destination, this names its top level."""


class SharedDestination(ConfigError):
    """A destination has the backups of several clusters, and the operator must choose one."""


class ClusterIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The owner of backups. It is kept in the store, so a restored cluster continues its own backups.

    The store's own ID is unsuitable: it changes in every recovery, and two stores with the same settings share it.
    ``store_id`` only serves to recognize the backups of release 0.3.0, which recorded nothing else.
    """

    id: str
    store_id: str


async def read_identity(client: Client) -> ClusterIdentity:
    """Return the cluster's identity, whose ``id`` is empty before its first backup. Raises `ClientError`."""
    answer = await client.get(CLUSTER)
    if answer.first is None:
        return ClusterIdentity(id="", store_id=f"{answer.header.cluster_id:x}")
    return msgspec.json.decode(answer.first.value, type=ClusterIdentity)


async def ensure_identity(client: Client, inherited: ClusterIdentity | None = None) -> ClusterIdentity:
    """Return the cluster's identity. If it has none yet, it gets the ``inherited`` one or a new one."""
    if (current := await read_identity(client)).id:
        return current
    proposed = inherited or current
    record = msgspec.json.encode(msgspec.structs.replace(proposed, id=proposed.id or secrets.token_hex(8)))
    await client.txn(Txn().when(missing(CLUSTER)).then(put(CLUSTER, record)))
    return await read_identity(client)


async def read_owner(place: BackupDestination) -> str:
    """Return the ID of the cluster that owns a location, or an empty string if none has claimed it."""
    async with place.blobs() as blobs:
        owner = (await blobs.read(_OWNER) or b"").decode(errors="replace").strip()
    return owner if _ID.fullmatch(owner) else next((each.cluster for each in await place.backups() if each.cluster), "")


async def find_home(top: BackupDestination, cluster: ClusterIdentity) -> BackupDestination:
    """Return the location of a cluster's backups, which may not exist yet. Nothing is written."""
    if owner := await read_owner(top):
        owns_top = owner == cluster.id
    else:
        stores = {each.identity for each in await top.backups()} - {""}
        owns_top = (not stores or cluster.store_id in stores) and cluster.id not in await _further_clusters(top)
    return top if owns_top else top.below(f"clusters/{cluster.id or 'new'}")


async def claim_home(client: Client, top: BackupDestination, machine: str) -> tuple[BackupDestination, str]:
    """Return the location to which this cluster may write, and the cluster's ID. Raises `PlasmaError`."""
    if await is_silent(client):
        raise ConfigError(
            "no backup was taken, because this cluster was restored from a backup and has not been resumed",
            hint=f"unless this is a rehearsal, run: {RESUME_COMMAND}",
        )
    await top.prepare(client, machine)
    cluster = await ensure_identity(client)
    async with top.blobs() as blobs:
        if await blobs.read(COPY_RULES) is not None:  # It has the cluster's ID, so the cluster's rules would prune it.
            raise ConfigError(
                f"{top} is a copy with its own retention, so no cluster writes to it or prunes it",
                hint="use another destination; `plasma backup copy` deletes the expired backups of a copy",
            )
        if (owner := await blobs.read(_OWNER)) == cluster.id.encode():
            return top, cluster.id
        if owner is None and await find_home(top, cluster) is top:
            await blobs.create(_OWNER, cluster.id.encode())
        home, marker = await find_home(top, cluster), f"clusters/{cluster.id}/{_OWNER}"
        if home is not top and await blobs.read(marker) is None:
            await blobs.create(marker, cluster.id.encode())
    return home, cluster.id


async def open_for_reading(text: str, credentials: Path | None, client: Client | None = None) -> BackupDestination:
    """Open the backups that an operator has named. In a shared destination, these are the ones of ``client``'s cluster.

    Raises `SharedDestination` if several clusters have backups there and none of them is known to be this one.
    """
    path, separator, time = text.partition("?at=")
    if path.rstrip("/").endswith(_FIRST):
        return open_destination(path.rstrip("/").removesuffix(_FIRST) + separator + time, credentials)
    top = open_destination(text, credentials)
    if not (further := await _further_clusters(top)):
        return top
    with contextlib.suppress(ClientError):
        cluster = None if client is None else await read_identity(client)
        if cluster is not None and ((home := await find_home(top, cluster)) is top or cluster.id in further):
            return home
    homes = {f"{top}{_FIRST}": top} | {f"{top}/clusters/{each}": top.below(f"clusters/{each}") for each in further}
    choices = [
        name + "".join(f" ({newest.name} by {newest.machine})" for newest in (await place.backups())[:1])
        for name, place in homes.items()
    ]
    raise SharedDestination(
        f"{top} has the backups of {len(homes)} clusters", hint=f"name one of: {', '.join(choices)}"
    )


async def _further_clusters(top: BackupDestination) -> list[str]:
    async with top.blobs() as blobs:
        return list(filter(_ID.fullmatch, await blobs.names("clusters", folders=True)))
