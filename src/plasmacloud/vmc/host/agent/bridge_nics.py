"""TAP interfaces for guests on bridges or OVN: created before QEMU starts, and removed some time after it exits.

A marker file per interface records that it belongs to this host, because one machine may run several hosts.
"""

import contextlib
from collections.abc import Collection
from pathlib import Path

from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.vmc.host.data_dir import file_stem
from plasmacloud.vmc.model.network_names import bridge_of, tap_name
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.network.bridges import add_tap, remove_tap


def create_tap(vms: Path, spec: VmSpec) -> None:
    """Create the VM's TAP interface if it is on a bridge or OVN. ``vms`` holds the markers. Raises `ConfigError`."""
    if bridge_of(spec.segment) or is_on_ovn(spec.segment):
        file, tap = vms / f"{file_stem(spec.name, spec.uuid)}.tap", tap_name(spec.uuid, spec.segment)
        with contextlib.suppress(OSError):
            remove_tap(file.read_text())  # left from its previous network
        file.write_text(tap)
        add_tap(tap, bridge_of(spec.segment))


def remove_unused_taps(vms: Path, here: Collection[str], starting: tuple[str, ...]) -> None:
    """Remove the TAP interfaces of VMs that are neither ``here`` (file stems) nor ``starting`` (name prefixes).

    Raises `OSError`.
    """
    for file in vms.glob("*.tap"):
        if file.stem not in here and not file.name.startswith(starting):
            remove_tap(file.read_text())
            file.unlink()
