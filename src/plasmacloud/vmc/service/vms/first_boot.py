"""Keeps a guest's cloud-init instance ID, unless the user asks to repeat its first boot.

A new instance ID makes cloud-init run the user data again on the old disks, at the next start. That start may be an
unattended failover, and the script may begin with ``mkfs``.
"""

import secrets
from collections.abc import Callable

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.cloud_init import has_other_files
from plasmacloud.vmc.model.guest_copies import instance_id_of
from plasmacloud.vmc.model.records import CloudInit, Owner, VmSpec
from plasmacloud.vmc.service.vms.logins import what_needs_first_boot


def may_have_booted(spec: VmSpec, owner: Owner | None) -> bool:
    """Return whether the VM's disks may know its instance ID. Those of a restored VM do before its first start."""
    return spec.running or bool(spec.instance_id) or (owner is not None and owner.generation > 0)


def check_without_first_boot(
    before: VmSpec, spec: VmSpec, old: CloudInit, new: CloudInit, warn: Callable[[str], None]
) -> None:
    """Raise `ConfigError` if a change would cause a first boot, or would have no effect without one."""
    repeat = f"`plasma vm set {spec.name} --repeat-first-boot`"
    if (known := instance_id_of(before, old)) != instance_id_of(spec, new):
        raise ConfigError(
            f"the meta-data would change the instance ID of {spec.name}, so that its user data would run again",
            hint=f"keep `instance-id: {known}` in the meta-data, or make the change with {repeat}",
        )
    if what := what_needs_first_boot(spec, old, new):
        raise ConfigError(
            f"{what} reaches the guest of {spec.name} only in a first boot, which runs its user data again",
            hint=f"make the change with {repeat}, or in the guest",
        )
    if has_other_files(new, old):
        warn(f"the cloud-init data of {spec.name} is stored, but its first boot is not repeated; see {repeat}")
    if spec.managed_network and not before.managed_network:  # The guest needs the new vendor data first.
        warn(f"the guest of {spec.name} applies its first network settings at its second start from now")


def with_first_boot(spec: VmSpec, old: CloudInit | None, new: CloudInit | None, warn: Callable[[str], None]) -> VmSpec:
    """Return the spec with a new instance ID. Raises `ConfigError` if the guest would not see it."""
    if new is None:
        raise ConfigError(f"{spec.name} has no cloud-init data, and so no first boot to repeat")
    changed = replace(spec, instance_id=f"{spec.uuid}-{secrets.token_hex(8)}")
    if old is not None and instance_id_of(changed, new) == instance_id_of(spec, old):
        hint = "change instance-id there, and pass the files with --cloud-init"
        raise ConfigError(f"the meta-data of {spec.name} sets its instance ID", hint=hint)
    warn(
        f"cloud-init will repeat the first boot of {spec.name} at its next start, which can be a failover; "
        "that runs the user data again, and by default renews the SSH host keys"
    )
    return changed
