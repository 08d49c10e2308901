"""The option types that describe a disk or a NIC."""

from collections.abc import Collection
from typing import Any, Final, NamedTuple, get_args

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import parse_size
from plasmacloud.cli.common.param_type import Parsed
from plasmacloud.vmc.model.devices import MAX_VLAN, Bus, NicModel
from plasmacloud.vmc.model.network_names import stored
from plasmacloud.vmc.model.settings import WantedDisk, WantedNic

BUS: Final = click.Choice(get_args(Bus))
NIC_MODEL: Final = click.Choice(get_args(NicModel))
VLAN: Final = click.IntRange(0, MAX_VLAN)
BUS_HELP: Final = "sata is for guests without virtio drivers, and has no hot-plug."


def _fields(text: str, first: str, known: Collection[str]) -> dict[str, str]:
    """Split ``VALUE,key=value,...``, where a value without a key belongs to ``first``. Raises `ConfigError`."""
    found: dict[str, str] = {}
    for part in text.split(","):
        key, value = part.split("=", 1) if "=" in part else (first, part)
        if key not in (first, *known):
            raise ConfigError(f"unknown key {key!r}", hint=f"the keys are {', '.join(known)}")
        if key in found:
            raise ConfigError(f"{key} is given twice")
        found[key] = value.strip()
    return found


def _parse_disk(text: str) -> tuple[str, WantedDisk]:
    """Parse ``SIZE[,name=NAME][,bus=BUS][,image=IMAGE][,class=CLASS]`` into the name and the disk."""
    fields = _fields(text, "size", ("name", "bus", "image", "class"))
    size_bytes = 0 if fields.get("size", "0") == "0" else parse_size(fields["size"])
    bus: Any = BUS(fields.get("bus", "virtio"))
    image, drive_class = fields.get("image", ""), fields.get("class")
    return fields.get("name", ""), WantedDisk(size_bytes=size_bytes, image=image, bus=bus, drive_class=drive_class)


class GivenNic(NamedTuple):
    """The value of a --network option. Keys that were not given are None."""

    network: str
    mac: str | None
    vlan: int | None
    model: Any

    def wanted(self) -> WantedNic:
        return WantedNic(network=self.network, mac=self.mac or "", vlan=self.vlan or 0, model=self.model or "virtio")


def _parse_nic(text: str) -> GivenNic:
    """Parse ``NETWORK[,mac=MAC][,vlan=TAG][,model=MODEL]``."""
    fields = _fields(text, "network", ("mac", "vlan", "model"))
    stored(fields.get("network", ""))
    return GivenNic(fields["network"], fields.get("mac"), VLAN(fields.get("vlan")), NIC_MODEL(fields.get("model")))


DISK: Final = Parsed("size", _parse_disk)
NIC: Final = Parsed("network", _parse_nic)
