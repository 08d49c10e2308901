"""DisableApiTermination, which is a VM's deletion protection.

Up to release level 4 it is stored in the instance's EC2 record instead, where only this API honours it.
"""

from msgspec.structs import replace

from plasmacloud.base.release_levels import LevelError
from plasmacloud.control.cluster_level import require
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.view import Instance
from plasmacloud.vmc.model.configuration import Configuration
from plasmacloud.vmc.service import vms


def is_protected(call: Call, instance: Instance) -> bool:
    return instance.spec.deletion_protection or call.view.record(instance.id).protected


async def has_vm_setting(call: Call) -> bool:
    """Return whether the cluster's release level allows the VM setting."""
    try:
        await require(call.client, "VmSpec.deletion_protection")
    except LevelError:
        return False
    return True


async def set_protection(call: Call, instance: Instance, *, protected: bool) -> None:
    in_spec = protected and (instance.spec.deletion_protection or await has_vm_setting(call))
    if in_spec != instance.spec.deletion_protection:
        await vms.change(call.client, instance.name, configuration=Configuration(deletion_protection=in_spec))
    await call.update(instance.id, lambda record: replace(record, protected=protected and not in_spec))
