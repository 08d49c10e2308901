"""The user-facing specification of a VM, shared by VM files and by the HTTP API's requests and responses."""

from typing import Any, Final, Self

import msgspec

from plasmacloud.identity.projects import qualify, relative_name
from plasmacloud.vmc.model.cloud_init import digest
from plasmacloud.vmc.model.configuration import configuration_of, configure
from plasmacloud.vmc.model.cpu_models import names_model
from plasmacloud.vmc.model.declarations import DeclaredSetting
from plasmacloud.vmc.model.network_names import requested_network, stored
from plasmacloud.vmc.model.origins import has_lost_origin, is_image_of
from plasmacloud.vmc.model.records import CloudInit, VmSpec
from plasmacloud.vmc.model.references import full_network, relative_image, relative_network
from plasmacloud.vmc.model.settings import BASIC_SETTINGS, Configuration, VmSettings


class WantedVm(VmSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a VM that a user can choose.

    A setting that may be null gets its default in a new VM if it is omitted, and keeps its value in an existing VM.
    The names of images, networks and other VMs are relative to the VM's project.
    """

    @classmethod
    def of(cls, spec: VmSpec) -> Self:
        """Return the settings of an existing VM, without its cloud-init data."""
        own = {field: _stored_value(spec, field) for field in BASIC_SETTINGS if field != "cloud_init"}
        return cls(**own, **msgspec.structs.asdict(configuration_of(spec)))

    def differences(self, spec: VmSpec) -> dict[str, tuple[Any, Any]]:
        """Return the (stored, desired) values of each field that would change. Raises `ConfigError`."""
        changes = {}
        for field in BASIC_SETTINGS:
            before, wanted = _stored_value(spec, field), getattr(self, field)
            if field == "network":
                wanted = relative_network(full_network(wanted, spec.project), spec.project)
            elif field == "after":
                wanted = tuple(relative_name(qualify(name, spec.project), spec.project) for name in wanted)
            elif _describes_past(spec, field, wanted):
                continue
            if wanted is None or (field == "disk_bytes" and (not wanted or 0 <= before - wanted < _SECTOR)):
                continue
            if field == "cloud_init" and not before and wanted == CloudInit(user_data=""):
                continue
            if field == "cpu_model" and names_model(wanted, before):
                continue
            if before != (wanted := digest(wanted) if isinstance(wanted, CloudInit) else wanted):
                changes[field] = before, wanted
        moved = msgspec.structs.replace(spec, **msgspec.structs.asdict(stored(self.network)))
        now = configuration_of(spec)
        then = configuration_of(configure(moved if "network" in changes else spec, self.configuration))
        pairs = {field: (getattr(now, field), getattr(then, field)) for field in Configuration.__struct_fields__}
        return changes | {field: pair for field, pair in pairs.items() if pair[0] != pair[1]}


_SECTOR: Final = 512
_STORED_DEFAULTS: Final = configuration_of(VmSpec(name="", uuid="", image=""))


def default_value(setting: DeclaredSetting) -> Any:
    """Return the value of a setting that nothing has changed, or None if there is no fixed one."""
    return getattr(_STORED_DEFAULTS, setting.name, setting.default)


def default_text(setting: DeclaredSetting) -> str:
    """Describe what a new VM gets if the setting is omitted."""
    value = default_value(setting)
    if setting.about.default_text:
        return setting.about.default_text
    if setting.unit is not None:
        return setting.unit.to_text(value)
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, int):
        return str(value).lower()
    return (",".join(value) if isinstance(value, tuple) else value) or "none"


def _describes_past(spec: VmSpec, field: str, wanted: Any) -> bool:
    """Return whether a value says how the VM was created, which a restore or a move does not make wrong."""
    if field == "image":
        return is_image_of(wanted, spec, spec) or has_lost_origin(spec, spec)
    return field == "pool" and wanted in spec.former_pools


def _stored_value(spec: VmSpec, field: str) -> Any:
    match field:
        case "network":
            return relative_network(requested_network(spec), spec.project)
        case "image":
            return relative_image(spec.declared_image, spec.project)
        case "after":
            return tuple(relative_name(name, spec.project) for name in spec.after)
    return getattr(spec, field)
