"""DisableApiTermination, which is a VM's deletion protection.

Releases up to 0.4.0 stored it in the instance's EC2 record instead, where only this API honours it.

In EC2, the attribute does not cover an instance's detached volumes, and clients rely on that. `Record.termination_only`
therefore marks a protection that this API has set. Any other protection also refuses DeleteVolume.
"""

import asyncio
import contextlib
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, KeyValue, Txn, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.records import Record
from plasmacloud.vmc.ec2.view import Instance
from plasmacloud.vmc.model.configuration import Configuration
from plasmacloud.vmc.model.ec2_keys import PREFIX
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.service import vms

_RETRY_S: Final = 60.0


def is_protected(call: Call, instance: Instance) -> bool:
    return instance.spec.deletion_protection or call.view.record(instance.id).protected


async def set_protection(call: Call, instance: Instance, *, protected: bool) -> None:
    if protected != instance.spec.deletion_protection:
        await vms.change(call.client, instance.name, configuration=Configuration(deletion_protection=protected))
    await call.update(instance.id, lambda record: replace(record, protected=False, termination_only=protected))


async def adopt_earlier_protection(client: Client) -> None:
    """Give the VM setting to the instances that an earlier release has protected."""
    while True:
        with contextlib.suppress(PlasmaError):
            stored = [kv async for kv in client.scan(PREFIX, prefix=True) if b"/i-" in kv.key]
            if all([await _adopt(client, kv) for kv in stored]):
                return
        await asyncio.sleep(_RETRY_S)


async def _adopt(client: Client, stored: KeyValue) -> bool:
    """Move the protection from an instance's record to its VM. Return False if either has changed meanwhile."""
    record = decode_or_none(stored, Record)
    if record is None or not record.protected:
        return True
    for kv in await client.get(VMS, prefix=True):
        if (spec := decode_or_none(kv, VmSpec)) and spec.uuid == record.vm and not spec.deleted:
            txn = Txn().when(*(mod_revision(each.key) == each.mod_revision for each in (stored, kv)))
            txn = txn.then(
                put(kv.key, rewrite(kv, replace(spec, deletion_protection=True))),
                put(stored.key, rewrite(stored, replace(record, protected=False, termination_only=True))),
            )
            return (await client.txn(txn)).succeeded
    return True
