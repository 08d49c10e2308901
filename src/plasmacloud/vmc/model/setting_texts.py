"""The values of VM settings, and changes to them, as text for people."""

from collections.abc import Iterator, Mapping
from typing import Any

from plasmacloud.base.units import format_size
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.settings import SETTINGS, WantedDisk, WantedNic
from plasmacloud.vmc.model.spec import WantedVm, default_text


def describe_value(name: str, value: Any) -> str:
    """Describe a value of the setting ``name``."""
    setting = SETTINGS[name]
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float) and not setting.unit:
        return f"{value:g}"
    if isinstance(value, dict):
        value = tuple(f"{key} ({_describe_device(each)})" for key, each in value.items())
    if isinstance(value, tuple):
        return ", ".join(value) or "none"
    if value == "":
        return "host" if name == "cpu_model" else default_text(setting)
    return (setting.unit.to_text(value) or default_text(setting)) if setting.unit else str(value)


def describe_changes(before: VmSpec, after: VmSpec) -> str:
    """List the settings that differ. Free text and cloud-init data are only named."""
    old, new, parts = WantedVm.of(before), WantedVm.of(after), list[str]()
    for name in WantedVm.__struct_fields__:
        was, now = getattr(old, name), getattr(new, name)
        if isinstance(now, dict):
            parts += _device_changes(was, now)
        elif was != now and name == "notes":
            parts.append("notes")
        elif was != now:
            parts.append(f"{SETTINGS[name].key}: {describe_value(name, was)} → {describe_value(name, now)}")
    if (before.cloud_init, before.instance_id, before.login) != (after.cloud_init, after.instance_id, after.login):
        parts.append("cloud-init data")
    return "; ".join(parts)


def _device_changes(was: Mapping[str, WantedDisk | WantedNic], now: Mapping[str, Any]) -> Iterator[str]:
    for name in sorted({*was, *now}):
        if was.get(name) != now.get(name):
            yield f"{name}: {_describe_device(was.get(name))} → {_describe_device(now.get(name))}"


def _describe_device(device: WantedDisk | WantedNic | None) -> str:
    if device is None:
        return "none"
    if isinstance(device, WantedNic):
        parts = [device.network, f"VLAN {device.vlan}" if device.vlan else "", device.model, device.mac]
    else:
        size = format_size(device.size_bytes) if device.size_bytes else ""
        parts = [size, device.bus if device.attached else "detached", device.drive_class or ""]
    return ", ".join(filter(None, parts))
