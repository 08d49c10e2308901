"""The PCI and USB devices that hosts pass through to guests. No I/O.

Each host names its own devices, and devices with the same name are interchangeable. A VM asks for names, and the
cluster counts them like memory. Only the VM's host knows addresses.
"""

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError

MAX_PER_VM: Final = 8
PCI, USB, EMULATED = "pci", "usb", "emulated"

_NAME: Final = re.compile(r"[a-z]([a-z0-9-]{0,30}[a-z0-9])?")
_ID: Final = r"(?P<id>[0-9a-f]{4}:[0-9a-f]{4})"
_SERIAL: Final = r"(,serial=(?P<serial>[^,]+))?"
_FORMS: Final = {
    PCI: rf"(?P<address>([0-9a-f]{{4,5}}:)?[0-9a-f]{{2}}:[0-9a-f]{{2}}(\.[0-7])?),id={_ID}",
    USB: rf"{_ID}{_SERIAL}(,port=(?P<address>[0-9]+-[0-9.]+))?",
    EMULATED: rf"(?P<id>edu){_SERIAL}",
}
_HINT: Final = (
    "write it like l4=pci:0000:41:00,id=10de:27b8 or dongle=usb:0529:0001,serial=A1; see `plasma host devices`"
)


class HostDevice(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One entry of a host's ``device`` setting."""

    name: str
    bus: str
    id: str  # VENDOR:PRODUCT, or QEMU's name for an emulated device
    address: str = ""  # a PCI function, a PCI slot with all its functions, or a USB port
    serial: str = ""

    def __str__(self) -> str:
        if self.bus == PCI:
            return f"{self.name}={PCI}:{self.address},id={self.id}"
        options = {"serial": self.serial, "port": self.address}
        return f"{self.name}={self.bus}:{self.id}" + "".join(f",{key}={it}" for key, it in options.items() if it)

    def overlaps(self, other: "HostDevice") -> bool:
        """Return whether both entries can mean the same hardware."""
        if self.bus == other.bus == PCI:
            return self.address.startswith(other.address) or other.address.startswith(self.address)
        pairs = ((self.bus, other.bus), (self.id, other.id), (self.serial, other.serial), (self.address, other.address))
        return all(ours == theirs or not (ours and theirs) for ours, theirs in pairs)


def check_device_name(name: str) -> str:
    """Return a valid name unchanged. Raises `ConfigError`."""
    if _NAME.fullmatch(name) is None:
        hint = "use up to 32 lower-case letters, digits and hyphens, beginning with a letter"
        raise ConfigError(f"{name!r} is not a valid name for a host device", hint=hint)
    return name


def check_device_names(names: tuple[str, ...]) -> tuple[str, ...]:
    """Check a VM's ``host-devices``. Raises `ConfigError`."""
    if len(names) > MAX_PER_VM:
        raise ConfigError(f"a VM can have at most {MAX_PER_VM} host devices")
    return tuple(map(check_device_name, names))


def reserved_devices(wanted: tuple[str, ...], running: tuple[str, ...]) -> tuple[str, ...]:
    """Return the devices that count for a VM whose list may have changed since it was started."""
    return wanted if wanted == running else tuple((Counter(wanted) | Counter(running)).elements())


def parse_devices(entries: Iterable[str]) -> tuple[HostDevice, ...]:
    """Parse a host's ``device`` setting. Raises `ConfigError`."""
    devices: list[HostDevice] = []
    for entry in entries:
        name, _, rest = entry.partition("=")
        bus, _, rest = rest.partition(":")
        if bus not in _FORMS or (match := re.fullmatch(_FORMS[bus], rest, re.IGNORECASE | re.ASCII)) is None:
            raise ConfigError(f"{entry!r} does not describe a host device", hint=_HINT)
        fields = {key: text if key == "serial" else text.lower() for key, text in match.groupdict("").items()}
        if bus == PCI and fields["address"].count(":") == 1:  # lspci omits the domain.
            fields["address"] = f"0000:{fields['address']}"
        device = HostDevice(name=check_device_name(name), bus=bus, **fields)
        for other in filter(device.overlaps, devices):
            hint = "list each device once, and tell equal USB devices apart by serial= or by port="
            raise ConfigError(f"{other} and {device} can be the same device", hint=hint)
        devices.append(device)
    return tuple(devices)
