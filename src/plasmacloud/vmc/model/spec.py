"""The user-facing specification of a VM, shared by VM files and by the HTTP API's requests and responses."""

from typing import Annotated, Any, Self

import msgspec

from plasmacloud.vmc.model.cloud_init import digest
from plasmacloud.vmc.model.hardware import HardwareVersion
from plasmacloud.vmc.model.network_names import NetworkName, requested_network
from plasmacloud.vmc.model.records import MAX_PRIORITY, CloudInit, VmSpec


class WantedVm(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a VM that a user can choose.

    Each field corresponds to the `VmSpec` field of the same name, except that `VmSpec` stores only a digest of
    ``cloud_init`` and splits ``network`` into two fields.
    """

    image: str
    cpus: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1
    memory_mib: Annotated[int, msgspec.Meta(ge=1)] = 64
    disk_bytes: Annotated[int, msgspec.Meta(ge=0, description="0: as large as the image.")] = 0
    pool: str = "default"
    running: bool = True
    priority: Annotated[int, msgspec.Meta(ge=-MAX_PRIORITY, le=MAX_PRIORITY)] = 0
    after: tuple[str, ...] = ()
    spread: str = ""
    network: NetworkName = "none"
    screen: bool = False
    hardware: HardwareVersion | None = None
    """If omitted, a new VM gets the newest version that all hosts support, and an existing VM keeps its version."""
    cloud_init: CloudInit | None = None
    """Applies to a new VM. If omitted, an existing VM keeps its data."""

    @classmethod
    def of(cls, spec: VmSpec) -> Self:
        """Return the settings of an existing VM, without its cloud-init data."""
        return cls(**{field: _said(spec, field) for field in cls.__struct_fields__ if field != "cloud_init"})

    def differences(self, spec: VmSpec) -> dict[str, tuple[Any, Any]]:
        """Return the (stored, desired) values of each field that differs from ``spec``."""
        found = {}
        for field in self.__struct_fields__:
            before, wanted = _said(spec, field), getattr(self, field)
            if field == "cloud_init":
                wanted = before if self.cloud_init is None else digest(self.cloud_init)
            elif field == "hardware" and wanted is None:
                continue
            if before != wanted:
                found[field] = before, wanted
        return found


def _said(spec: VmSpec, field: str) -> Any:
    return requested_network(spec) if field == "network" else getattr(spec, field)
