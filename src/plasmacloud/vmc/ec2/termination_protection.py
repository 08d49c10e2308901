"""DisableApiTermination, which is a VM's deletion protection.

Releases up to 0.4.0 stored it in the instance's EC2 record instead, where only this API honours it.

In EC2, the attribute does not cover an instance's detached volumes, and clients rely on that. `Record.termination_only`
therefore marks a protection that this API has set. Any other protection also refuses DeleteVolume.
"""

from msgspec.structs import replace

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client
from plasmacloud.control.record_migration import migrate_records
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.records import Record
from plasmacloud.vmc.ec2.view import Instance
from plasmacloud.vmc.model.ec2_keys import PREFIX
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.model.settings import Configuration
from plasmacloud.vmc.service import vms


def is_protected(call: Call, instance: Instance) -> bool:
    return instance.spec.deletion_protection or call.view.record(instance.id).protected


async def set_protection(call: Call, instance: Instance, *, protected: bool) -> None:
    if protected != instance.spec.deletion_protection:
        await vms.change(call.client, instance.name, configuration=Configuration(deletion_protection=protected))
    await call.update(instance.id, lambda record: replace(record, protected=False, termination_only=protected))


async def adopt_earlier_protection(client: Client) -> None:
    """Give the VM setting to the instances that a release up to 0.4.0 has protected. This is a store migration."""
    records = [decode_or_none(kv, Record) async for kv in client.scan(PREFIX, prefix=True) if b"/i-" in kv.key]
    protected = {record.vm for record in records if record and record.protected}
    if not protected:
        return

    def protect(_key: str, spec: VmSpec) -> VmSpec | None:
        return replace(spec, deletion_protection=True) if spec.uuid in protected and not spec.deleted else None

    def release(key: str, record: Record) -> Record | None:
        return replace(record, protected=False, termination_only=True) if "/i-" in key and record.protected else None

    await migrate_records(client, VMS, VmSpec, protect)
    await migrate_records(client, PREFIX, Record, release)
