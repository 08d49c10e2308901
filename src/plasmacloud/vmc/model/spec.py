"""The user-facing specification of a VM, shared by VM files and by the HTTP API's requests and responses."""

from typing import Annotated, Any, Final, Self

import msgspec

from plasmacloud.common.authorization.projects import qualify, relative_name
from plasmacloud.vmc.model.cloud_init import digest
from plasmacloud.vmc.model.configuration import Configuration, configuration_of, configure
from plasmacloud.vmc.model.hardware import HardwareVersion
from plasmacloud.vmc.model.network_names import NetworkName, requested_network, stored
from plasmacloud.vmc.model.records import MAX_PRIORITY, CloudInit, VmSpec
from plasmacloud.vmc.model.references import full_network, names_image, relative_image, relative_network


class WantedVm(Configuration, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a VM that a user can choose.

    A setting that may be null gets its default in a new VM if it is omitted, and keeps its value in an existing VM.
    The names of images, networks and other VMs are relative to the VM's project.
    """

    image: str
    cpus: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1
    memory_mib: Annotated[int, msgspec.Meta(ge=1)] = 64
    disk_bytes: Annotated[int, msgspec.Meta(ge=0, description="0: unchanged, or as large as the image.")] = 0
    pool: str = "default"
    running: bool = True
    priority: Annotated[int, msgspec.Meta(ge=-MAX_PRIORITY, le=MAX_PRIORITY)] = 0
    after: tuple[str, ...] = ()
    spread: str = ""
    network: NetworkName = "none"
    screen: bool = False
    hardware: HardwareVersion | None = None
    """By default, a new VM gets the newest version that all hosts support."""
    cpu_model: str | None = None
    """By default, a new VM gets the best model that all hosts provide."""
    cloud_init: CloudInit | None = None

    @classmethod
    def of(cls, spec: VmSpec) -> Self:
        """Return the settings of an existing VM, without its cloud-init data."""
        own = {field: _said(spec, field) for field in OWN_FIELDS if field != "cloud_init"}
        return cls(**own, **msgspec.structs.asdict(configuration_of(spec)))

    def differences(self, spec: VmSpec) -> dict[str, tuple[Any, Any]]:
        """Return the (stored, desired) values of each field that would change. Raises `ConfigError`."""
        found = {}
        for field in OWN_FIELDS:
            before, wanted = _said(spec, field), getattr(self, field)
            if field == "network":
                wanted = relative_network(full_network(wanted, spec.project), spec.project)
            elif field == "after":
                wanted = tuple(relative_name(qualify(name, spec.project), spec.project) for name in wanted)
            elif field == "image" and names_image(wanted, spec.image, spec.project):
                continue
            if wanted is None or (field == "disk_bytes" and (not wanted or 0 <= before - wanted < _SECTOR)):
                continue
            if field == "cpu_model" and wanted.lower() in (before.lower(), before.lower().rpartition("-v")[0]):
                continue
            if before != (wanted := digest(wanted) if isinstance(wanted, CloudInit) else wanted):
                found[field] = before, wanted
        moved = msgspec.structs.replace(spec, **msgspec.structs.asdict(stored(self.network)))
        now = configuration_of(spec)
        then = configuration_of(configure(moved if "network" in found else spec, self.configuration))
        pairs = {field: (getattr(now, field), getattr(then, field)) for field in Configuration.__struct_fields__}
        return found | {field: pair for field, pair in pairs.items() if pair[0] != pair[1]}


OWN_FIELDS: Final = tuple(name for name in WantedVm.__struct_fields__ if name not in Configuration.__struct_fields__)
"""The settings that are arguments of their own in `vmc.service.vms`."""
_SECTOR: Final = 512


def _said(spec: VmSpec, field: str) -> Any:
    match field:
        case "network":
            return relative_network(requested_network(spec), spec.project)
        case "image":
            return relative_image(spec.image, spec.project)
        case "after":
            return tuple(relative_name(name, spec.project) for name in spec.after)
    return getattr(spec, field)
