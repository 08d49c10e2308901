"""TAP interfaces for NICs on bridges or OVN: created before QEMU opens them, and removed some time after it exits.

A marker file per interface records that it belongs to this host, because one machine may run several hosts.
"""

import contextlib
import os
import re
from collections.abc import Collection
from pathlib import Path

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.identity.projects import project_of
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.vmc.host.data_dir import file_stem
from plasmacloud.vmc.host.qemu.nic_options import TapMode, tap_mode
from plasmacloud.vmc.model.devices import Nic, TapFeatures
from plasmacloud.vmc.model.hardware import FIRST_FOR_SERVERS
from plasmacloud.vmc.model.network_names import bridge_of, nics_of, tap_name
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.network.bridges import add_tap, add_vlan_tap, has_kernel_datapath, remove_tap
from plasmacloud.vmc.network.tag_filter import drop_tagged_frames
from plasmacloud.vmc.network.tap_limits import remove_ifb
from plasmacloud.vmc.sandbox import open_vhost

_SLOT = re.compile(r"\.nic\d$")


def tap_features(spec: VmSpec, accelerator: str) -> TapFeatures:
    """Return what this host offers to the NICs of a guest that boots on it."""
    if spec.hardware < FIRST_FOR_SERVERS:
        return TapFeatures()
    ovn_offloads = is_on_ovn(spec.segment) and has_kernel_datapath()
    return TapFeatures(vhost=accelerator == "kvm" and _has_vhost(), ovn_offloads=ovn_offloads)


def migrated_tap_features(source: TapFeatures) -> TapFeatures:
    """Return the features for a guest that migrates to this host. Raises `ConfigError` if it cannot keep them.

    QEMU's own back end can replace vhost-net. The reverse is not true, because it offers the guest more features.
    """
    if source.ovn_offloads and not has_kernel_datapath():
        raise ConfigError("the guest's NIC uses offloads, which need OVN's kernel datapath on this host too")
    return replace(source, vhost=source.vhost and _has_vhost())


def _has_vhost() -> bool:
    try:
        os.close(open_vhost())  # Opening the device also loads its module.
    except OSError:
        return False
    return True


def create_tap(vms: Path, spec: VmSpec, features: TapFeatures) -> None:
    """Create the TAP interfaces of all the VM's NICs. ``vms`` holds the markers. Raises `ConfigError`."""
    for nic in nics_of(spec):
        create_nic_tap(vms, spec.name, spec.uuid, nic, tap_mode(nic, spec.hardware, spec.cpus, features))


def create_nic_tap(vms: Path, vm: str, uuid: str, nic: Nic, mode: TapMode) -> None:
    """Create a NIC's TAP interface if it is on a bridge or OVN. Raises `ConfigError`."""
    if bridge_of(nic.network) or is_on_ovn(nic.network):
        tap = tap_name(uuid, nic.network, nic.slot)
        with contextlib.suppress(OSError):
            remove_nic_tap(vms, vm, uuid, nic.slot)  # left from its previous network
        _marker(vms, vm, uuid, nic.slot).write_text(tap)
        if nic.vlan:
            add_vlan_tap(tap, bridge_of(nic.network), nic.vlan, multiqueue=mode.queues > 1)
        else:
            add_tap(tap, bridge_of(nic.network), multiqueue=mode.queues > 1)
            if bridge_of(nic.network) and project_of(vm) != DEFAULT_PROJECT:  # It is granted each VLAN separately.
                drop_tagged_frames(tap)


def remove_nic_tap(vms: Path, vm: str, uuid: str, slot: int) -> None:
    """Remove a NIC's TAP interface if it has one. Raises `OSError` while QEMU has it open."""
    marker = _marker(vms, vm, uuid, slot)
    if marker.exists():
        _remove(marker)


def _remove(marker: Path) -> None:
    tap = marker.read_text()
    remove_tap(tap)
    try:
        remove_ifb(tap)
    except ConfigError as error:
        raise OSError(str(error)) from error
    marker.unlink()


def _marker(vms: Path, vm: str, uuid: str, slot: int) -> Path:
    return vms / f"{file_stem(vm, uuid)}{f'.nic{slot}' if slot else ''}.tap"


def remove_unused_taps(vms: Path, here: Collection[str], starting: tuple[str, ...]) -> None:
    """Remove the TAP interfaces of VMs that are neither ``here`` (file stems) nor ``starting`` (name prefixes).

    Raises `OSError`.
    """
    for file in vms.glob("*.tap"):
        if _SLOT.sub("", file.stem) not in here and not file.name.startswith(starting):
            _remove(file)
