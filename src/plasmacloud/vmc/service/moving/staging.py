"""Discards the copies of moves that were cancelled or have become outdated."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from plasmacloud.client import Txn, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader, View, Vm
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.model.store_identity import (
    read_store_id,
)
from plasmacloud.vmc.model.transactions import unchanged
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.moving import plan
from plasmacloud.vmc.service.vms.reads import read_keys
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client


async def cancel_move(client: "Client", vm: str, tls: "TlsFiles | None") -> None:
    """Delete the copy of a VM's unfinished move. Raises `VmError`."""
    view = await read_keys(client, *vms.PREFIXES)
    inventory = InventoryReader().read(view)
    stagings = [each for each in plan.staging_specs(inventory) if plan.original_of(inventory, each) == vm]
    if not stagings or not await discard(client, tls, view, inventory, stagings):
        raise vms.Busy(f"the move of {vm} has already ended", hint=f"see `plasma vm show {vm}`")


async def discard(
    client: "Client", tls: "TlsFiles | None", view: View, inventory: Inventory, stagings: Iterable[VmSpec]
) -> bool:
    """Delete staging VMs, and return False if one has changed since ``view``. Raises `VmError` if one may be needed."""
    txn = Txn()
    for staging in stagings:
        name = plan.original_of(inventory, staging)
        is_needed = name != staging.name and not await _has_its_disk(client, inventory.vms[name], tls)
        if is_needed or plan.has_been_used(inventory.vms[staging.name]):
            raise vms.VmError(
                f"{staging.name} may have the only current data of {name}, so it is kept",
                hint=f"see `plasma vm show {name}`; `plasma vm delete {staging.name}` deletes the copy regardless",
            )
        key = VMS + staging.name
        if plan.predates_restore(staging, await read_store_id(client)):
            # A pool that has not reported since the restore has the same records as one whose copy was never used.
            raise vms.VmError(
                f"the store was restored during the move of {name}, so {staging.name} may have newer data and is kept",
                hint=f"repeat the request once all servers of the pool {staging.pool!r} are online; "
                f"if this message remains, run `plasma vm delete {staging.name}`",
            )
        txn = txn.when(*unchanged(view, key)).then(put(key, rewrite(view[key], replace(staging, deleted=True))))
    return not txn.success or (await client.txn(txn)).succeeded


async def _has_its_disk(client: "Client", vm: Vm, tls: "TlsFiles | None") -> bool:
    """Ask the pool itself, because a restored store may have forgotten that the move has deleted this disk."""
    if vm.spec is None or vm.spec.deleted or (vm.current_export is not None and vm.current_export.name):
        return True
    if vm.export is not None and vm.export.data_missing:
        return False
    try:
        async with open_disk(client, vm.spec, tls, keep_checkpoint=False) as disk:
            return ROOT in disk.sizes
    except ImageRefused:
        return False
