"""Updates a VM's spec by compare-and-swap."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import OutcomeUnknown, Txn, mod_revision, put, still_unknown
from plasmacloud.common.network_model.addresses import back_off
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import Owner, VmSpec
from plasmacloud.vmc.service.vms.checks import check_name
from plasmacloud.vmc.service.vms.errors import Busy, NoSuchVm, VmError, check_writable, no_such_vm, staging_only
from plasmacloud.vmc.service.vms.reads import read_inventory, read_keys

if TYPE_CHECKING:
    from plasmacloud.client import Client

ATTEMPTS: Final = 60
_UNKNOWN_ATTEMPTS: Final = 5
_OF_STANDBYS: Final = (
    *("force", "shutdown_timeout_s", "power_off_late", "repeated_stops"),
    *("deletion_protection", "replicas", "hosts", "prefer_hosts"),
)
"""The fields that users may change while the other site has the VM."""
Also = Callable[[VmSpec], Txn] | None
"""Returns further conditions and writes for the transaction that stores a spec. It is called for each attempt."""


def join_transactions(*parts: Txn) -> Txn:
    """Combine transactions. The store refuses a second write of a key, so identical operations are merged."""
    operations = [it for part in parts for it in part.success]
    unique = tuple(it for at, it in enumerate(operations) if it not in operations[:at])
    return Txn(tuple(it for part in parts for it in part.compares), unique)


async def update_spec(
    client: "Client", name: str, change: Callable[[VmSpec, Owner | None], VmSpec], also: Also = None
) -> VmSpec:
    """Update a VM's spec by compare-and-swap, retrying on conflicts, and return the spec that was written."""

    async def changed(spec: VmSpec, owner: Owner | None) -> tuple[VmSpec, Txn]:
        spec = change(spec, owner)
        return spec, also(spec) if also else Txn()

    return await write_spec(client, name, changed)


async def write_spec(
    client: "Client",
    name: str,
    change: Callable[[VmSpec, Owner | None], Awaitable[tuple[VmSpec, Txn]]],
    *,
    dry_run: bool = False,
) -> VmSpec:
    """Do the work of `update_spec`. ``change`` also returns the rest of the transaction."""
    key, owner_key = records.VMS + check_name(name), records.OWNERS + name
    sent: VmSpec | None = None
    unknown: OutcomeUnknown | None = None
    lost = 0
    for attempt in range(ATTEMPTS):
        await back_off(attempt)
        with still_unknown(unknown):
            view = await read_keys(client, key, owner_key, prefix=False)
        spec = decode_or_none(view.get(key), VmSpec)
        if unknown is not None and sent is not None and (spec == sent or (spec is None and sent.deleted)):
            return sent  # the write was applied; only the response was lost
        if spec is None and key in view:
            raise VmError(f"the record of {name} cannot be read", hint=f"see `plasma kv get {key}`")
        if spec is None:  # The write may have been applied, and have moved the VM to the trash.
            raise unknown or no_such_vm(name, (await read_inventory(client)).vms)
        if spec.deleted:
            raise NoSuchVm(f"{name} is being deleted")
        with still_unknown(unknown):
            sent, txn = await change(spec, decode_or_none(view.get(owner_key), Owner))
        if spec.staging and not sent.deleted:
            raise staging_only(name)
        if not sent.deleted and replace(sent, **{name: getattr(spec, name) for name in _OF_STANDBYS}) != spec:
            check_writable(spec)
        if dry_run:
            return sent
        txn = txn.when(mod_revision(key) == view[key].mod_revision).then(put(key, rewrite(view[key], sent)))
        try:
            with still_unknown(unknown):
                if (await client.txn(txn)).succeeded:
                    return sent
        except OutcomeUnknown as error:
            unknown, lost = error, lost + 1
            if lost == _UNKNOWN_ATTEMPTS:
                break
    if unknown is not None:
        raise unknown
    raise Busy(f"the change to {name} kept conflicting with concurrent changes", hint="try again")
