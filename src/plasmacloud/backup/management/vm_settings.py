"""Formats the settings in a VM's backup like `plasma vm export`. No I/O."""

from typing import Final

from plasmacloud.base.files.toml_file import format_table
from plasmacloud.vmc.model.network_names import nics_of
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service.spec_file import describe

SETTINGS_ITEM: Final = "settings"


def format_settings(spec: VmSpec) -> str:
    """Return a file for `plasma vm apply`. Comments add what another hypervisor needs, and such a file omits."""
    notes = [f"uuid: {spec.uuid}", f"CPUs: {spec.cpus}", f"memory: {spec.memory_mib} MiB"]
    notes += [f"MAC address of {nic.name}: {nic.mac_address(spec.uuid)}" for nic in nics_of(spec)]
    return "".join(f"# {note}\n" for note in notes) + format_table("vm", spec.name, describe(WantedVm.of(spec)))
