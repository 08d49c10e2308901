"""The cards of this host's guests that are on its bridges: made before QEMU starts, and removed some time after it.

A file for each says that it is this host's: there may be another host on the machine.
"""

import contextlib
from collections.abc import Collection
from pathlib import Path

from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.vmc.host.data_dir import file_stem
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.network.bridges import add_tap, remove_tap
from plasmacloud.vmc.network.names import bridge_of, tap_name


def plug_in(vms: Path, spec: VmSpec) -> None:
    """If the VM's card is to be on a bridge or on OVN. ``vms``: the directory of the VMs' files. Raises
    `ConfigError`."""
    if bridge_of(spec.segment) or is_on_ovn(spec.segment):
        file, tap = vms / f"{file_stem(spec.name, spec.uuid)}.tap", tap_name(spec.uuid, spec.segment)
        with contextlib.suppress(OSError):
            remove_tap(file.read_text())  # of its last network
        file.write_text(tap)
        add_tap(tap, bridge_of(spec.segment))


def unplug(vms: Path, here: Collection[str], starting: tuple[str, ...]) -> None:
    """Remove those of VMs that are neither ``here`` (by `file_stem`) nor ``starting`` (how it begins).

    Raises `OSError`.
    """
    for file in vms.glob("*.tap"):
        if file.stem not in here and not file.name.startswith(starting):
            remove_tap(file.read_text())
            file.unlink()
