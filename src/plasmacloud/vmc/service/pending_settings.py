"""The changes to a VM that wait for its next start. Every interface shows this list."""

from collections.abc import Iterator
from typing import Final

import msgspec

from plasmacloud.vmc.model.devices import Devices, hot_plugged
from plasmacloud.vmc.model.hardware import has_hot_plug
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.network_names import requested_network
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.running_settings import RESTART_FIELDS, running_spec
from plasmacloud.vmc.model.setting_texts import describe_value
from plasmacloud.vmc.model.settings import SETTINGS
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service.vms.logins import APPLIED, APPLYING, login_state

_SIZE: Final = ("cpus", "memory_mib")


class PendingSetting(msgspec.Struct, frozen=True):
    """A field of the spec with the value that the guest has and the one that it gets at its next start, as text."""

    setting: str
    running: str
    wanted: str

    def __str__(self) -> str:
        return f"{SETTINGS[self.setting].key}: {self.running} → {self.wanted}"


def pending_settings(vm: Vm) -> list[PendingSetting]:
    """Return the settings that the running guest gets only at its next start."""
    spec, running = vm.spec, running_spec(vm)
    if (
        spec is None
        or running is None
        or not (names := [*_changed_fields(vm, running), *_changed_devices(vm, running)])
    ):
        return []
    now, then = WantedVm.of(running), WantedVm.of(spec)
    return [
        PendingSetting(name, "as at its start", "changed")
        if name == "cloud_init"
        else PendingSetting(name, describe_value(name, getattr(now, name)), describe_value(name, getattr(then, name)))
        for name in names
    ]


def needs_restart(vm: Vm) -> list[str]:
    """Return the keys of the pending settings, with ``size`` for the vCPUs and the memory."""
    keys = ("size" if each.setting in _SIZE else SETTINGS[each.setting].key for each in pending_settings(vm))
    return list(dict.fromkeys(keys))


def _changed_fields(vm: Vm, running: VmSpec) -> Iterator[str]:
    spec = vm.spec
    assert spec is not None
    for name in RESTART_FIELDS:
        differs = getattr(running, name) != getattr(spec, name)
        if name in _SIZE and vm.board and vm.owner and vm.owner.denied_size != spec.size:
            differs = name in vm.board.obstacles(spec.size)  # The rest is being plugged in.
        elif name == "network":
            differs = requested_network(running) != requested_network(spec)
        elif name == "cpu_model":
            differs = differs and not _may_fall_back(spec)
        elif name == "cloud_init":
            gets_it_now = running.seed_edits == spec.seed_edits and login_state(vm) in (APPLIED, APPLYING)
            differs = (differs and not gets_it_now) or running.instance_id != spec.instance_id
        if differs:
            yield name


def _may_fall_back(spec: VmSpec) -> bool:
    """Return whether the CPU model is only a preference, so that a start need not change it. See `fallback_models`."""
    if spec.default_cpu_model is None:
        return "," in spec.cpu_model
    return bool(spec.cpu_model) and spec.cpu_model == spec.default_cpu_model


def _changed_devices(vm: Vm, running: VmSpec) -> Iterator[str]:
    assert vm.spec is not None
    has, wanted = vm.running_devices, vm.spec.devices
    if has is None or has == wanted:
        return
    if has_hot_plug(running.hardware):
        has = hot_plugged(has, wanted, wanted.drive_volumes, running.hardware)
    yield from (it for it in Devices.__struct_fields__ if it in SETTINGS and getattr(has, it) != getattr(wanted, it))
