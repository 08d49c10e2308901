"""Disaster recovery after all disks were lost.

A restored store still describes the old disks. `declare_disks_lost` removes those records before any service starts,
and lists each VM, bucket, tenant and pool under `LOST`. `Recovery` then works through that list, so it can be repeated
after an interruption, and never revives something that had been deleted before the disaster.
"""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.keys import prefix_end
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn, missing, put
from plasmacloud.flaredb import records as metrics
from plasmacloud.flaredb.health import judge_metrics
from plasmacloud.flaredb.operations import read_map
from plasmacloud.lightningstor import records as objects
from plasmacloud.lightningstor.health import object_health
from plasmacloud.lightningstor.operations import read_layout
from plasmacloud.operations.backup.destinations import BackupDestination
from plasmacloud.operations.backup.inventory import object_metadata, read_names, read_sources
from plasmacloud.operations.backup.reading import fetched, open_chunks
from plasmacloud.operations.backup.records import EXCLUDED, FOLDERS, LOST, REPORTS
from plasmacloud.operations.backup.restore import choose
from plasmacloud.operations.backup.services.bucket_restore import restore_objects
from plasmacloud.operations.backup.services.election_and_metrics import MetricsSource
from plasmacloud.operations.backup.services.images import restore_images
from plasmacloud.operations.backup.services.vm_restore import VmRestore, finish_restore
from plasmacloud.operations.backup.waiting import wait_for
from plasmacloud.vmc.model import records as vm_records
from plasmacloud.vmc.service.vms import read_inventory

_VMC: Final = "/plasmacloud/vmc/"
_S3: Final = "/plasmacloud/s3/"
_S3_STORE: Final = objects.STORE.encode()
_KEPT_OF_OBJECTS: Final = (objects.ACCESS_KEYS, objects.BUCKETS, objects.WEBHOOKS)
_KINDS: Final = ("images", "vms", "buckets", "metrics")
_READY_S: Final = 120.0
_FIRST_START_S: Final = 120.0


async def forget_directories(client: Client) -> None:
    """Remove the identities of pool and backup directories from a restored store, whose machines may be new ones."""
    for prefix in (_VMC + "directories/", FOLDERS, REPORTS):
        await client.delete(prefix, prefix=True)


async def declare_disks_lost(client: Client) -> list[str]:
    """Remove the records of all disks from a restored store, and return what was lost. It may be repeated."""
    inventory = await read_inventory(client)
    pools = {f"images/{key.partition('/')[0]}" for key in await read_names(client, vm_records.IMAGE_SERVERS)}
    for name in {*pools, *await read_sources(client)}.difference(await read_names(client, EXCLUDED)):
        await client.txn(Txn().when(missing(LOST + name)).then(put(LOST + name, b"")))
    # A VM that has never run has no data, so its definition is all that it needs.
    unused = [vm.name for vm in inventory.vms.values() if vm.spec and not vm.spec.deleted and not vm.highest_generation]
    kept = [(prefix + name).encode() for name in unused for prefix in (vm_records.VMS, vm_records.SEEDS)]
    await _delete_except(client, _VMC.encode(), [(key, key + b"\0") for key in kept])
    await _delete_except(client, objects.PREFIX, [(each, prefix_end(each)) for each in _KEPT_OF_OBJECTS])
    await _delete_except(client, _S3.encode(), [(_S3_STORE, _S3_STORE + b"\0")])
    tenants = metrics.TENANTS.encode()
    await _delete_except(client, b"/plasmacloud/flaredb/", [(tenants, prefix_end(tenants))])
    for name, tenant in (await read_map(client)).tenants.items():
        await client.put(metrics.TENANTS + name, msgspec.json.encode(msgspec.structs.replace(tenant, regions=())))
    await client.delete(metrics.CURSORS, prefix=True)
    return await read_names(client, LOST)


async def _delete_except(client: Client, prefix: bytes, kept: list[tuple[bytes, bytes]]) -> None:
    start = prefix
    for end, following in [*sorted(kept), (prefix_end(prefix), b"")]:
        if start < end:
            await client.delete(start, range_end=end)
        start = following


class Recovery:
    """Restores everything that `declare_disks_lost` listed, from the newest verified backups in one destination."""

    def __init__(
        self,
        client: Client,
        place: BackupDestination,
        key: bytes | None,
        tls: TlsFiles | None,
        say: Callable[[str], None],
        metrics_token_file: Path | None = None,
    ) -> None:
        self._client, self._place, self._key, self._tls, self._say = client, place, key, tls, say
        self._metrics_token_file = metrics_token_file
        self._created: list[vm_records.VmSpec] = []
        self.restored: dict[str, int] = {}
        """The time of the backup from which each source was restored."""
        self.failed: dict[str, str] = {}
        """The reason for each source that was not restored."""

    async def run(self) -> None:
        """Restore what is still missing, continuing after failures. Raises `ClientError`."""
        names = await read_names(self._client, LOST)
        for name in sorted(names, key=lambda each: _KINDS.index(each.partition("/")[0])):
            try:
                self.restored[name] = await self._restore(name)
            except PlasmaError as error:
                self.failed[name] = str(error)
                continue
            await self._client.delete(LOST + name)
        deadline_s = time.monotonic() + _FIRST_START_S
        for spec in self._created:
            await finish_restore(self._client, spec, self._tls, deadline_s - time.monotonic())

    async def _restore(self, source: str) -> int:
        client, place = self._client, self._place.below(source)
        kind, _, name = source.partition("/")
        backup = await choose(place, None)
        self._say(f"restoring {source} from {backup.name}")
        if not await wait_for(lambda: self._is_serving(kind), _READY_S):
            raise PlasmaError("its service is not available yet; join all machines first")
        if kind == "vms":
            restore = VmRestore(client, self._tls, self._say, keep_missing_dependencies=True, exempt=True)
            self._created.append(await restore.run(place, backup, self._key, name, name, start=None))
        elif kind == "metrics":
            async with fetched(place, backup, self._key) as file:
                await MetricsSource(name, self._tls, self._metrics_token_file).restore(client, file)
        else:
            async with open_chunks(place, backup, self._key, source) as reader:
                if kind == "images":
                    await restore_images(client, reader, name, self._tls, self._say)
                else:
                    outcome = await restore_objects(client, reader, name, self._tls, self._say)
                    if outcome.missing:
                        raise PlasmaError(f"{len(outcome.missing)} objects are missing")
        return backup.taken_ns

    async def _is_serving(self, kind: str) -> bool:
        if kind == "buckets":
            async with object_metadata(self._client, self._tls) as metadata:
                return object_health(await read_layout(metadata)).serving
        if kind == "metrics":
            return judge_metrics(await read_map(self._client)).serving
        return bool(await read_names(self._client, vm_records.IMAGE_SERVERS))
