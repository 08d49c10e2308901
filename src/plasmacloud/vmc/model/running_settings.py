"""The settings that a running guest has, which differ from its VM's spec until its next start. No I/O.

The controller fixes in the `Owner` what placement depends on. The host reports the devices, and records every other
setting that is declared with ``restart`` when it boots the guest. So a new setting needs no code here.
"""

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.model.devices import Plugged
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import HAS_GUEST, Owner, Phase, Report, RunState, VmSpec
from plasmacloud.vmc.model.settings import SETTINGS

RESTART_FIELDS: Final = tuple(
    name for name, setting in SETTINGS.items() if setting.about.restart and name in VmSpec.__struct_fields__
)
"""The settings in a spec, apart from its devices, that a guest gets only at a start."""
_RECORDED_AT_BOOT: Final = (
    *(name for name in RESTART_FIELDS if name not in (*Owner.__struct_fields__, *Report.__struct_fields__)),
    "instance_id",
    "seed_edits",
)


def boot_settings(spec: VmSpec) -> dict[str, Any]:
    """Return the `Plugged.booted_with` of a guest that boots now. It equals its decoded form, as a report must."""
    encoded = msgspec.json.encode({name: getattr(spec, name) for name in _RECORDED_AT_BOOT})
    return msgspec.json.decode(encoded, type=dict[str, Any])


def as_started(spec: VmSpec, owner: Owner) -> VmSpec:
    """Return the spec with the size and devices of this generation; the user may have changed them since."""
    size = {"cpus": owner.cpus or spec.cpus, "memory_mib": owner.memory_mib or spec.memory_mib}
    card = {} if owner.network is None else {"network": owner.network, "segment": owner.segment}
    screen = spec.screen if owner.screen is None else owner.screen
    cpu_model = spec.cpu_model if owner.cpu_model is None else owner.cpu_model
    devices = replace(spec.devices, host_devices=owner.host_devices)
    return replace(spec, **size, **card, screen=screen, cpu_model=cpu_model, devices=devices)


def running_spec(vm: Vm) -> VmSpec | None:
    """Return a VM's spec with the settings that its guest has. Without a guest, that is the spec itself."""
    spec, owner, report = vm.spec, vm.owner, vm.current_report
    if spec is None or owner is None or owner.uuid != spec.uuid:
        return spec
    if report is None or report.state is RunState.ENDED:
        is_starting = report is None and (owner.phase in HAS_GUEST or owner.phase is Phase.FENCING)
        return as_started(spec, owner) if is_starting else spec
    plugged = report.plugged or Plugged()
    booted: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in plugged.booted_with.items()
        if name in _RECORDED_AT_BOOT
    }
    booted |= plugged.board.size._asdict() if plugged.board else {}
    return replace(as_started(spec, owner), hardware=report.hardware, devices=plugged.devices, **booted)
