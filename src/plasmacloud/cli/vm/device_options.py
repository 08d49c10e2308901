"""The options for disks, NICs, firmware and health checks that `plasma vm launch` and `plasma vm set` share."""

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import parse_size
from plasmacloud.cli.common.param_type import ParamType

if TYPE_CHECKING:
    from plasmacloud.vmc.model.configuration import Configuration, WantedDisk, WantedNic

BUS: Final = click.Choice(["virtio", "sata"])
NIC_MODEL: Final = click.Choice(["virtio", "e1000"])
VLAN: Final = click.IntRange(0, 4094)
BUS_HELP: Final = "sata is for guests without virtio drivers, and has no hot-plug."
SSH_KEY_HELP: Final = "A public key, or a file of them, that cloud-init gives the default user. Repeatable."

_SHARED: Final = (
    click.option(
        "--replicas", type=click.IntRange(0, 3), help="Replicas of its disks. Default, or 0: the pool's setting."
    ),
    click.option(
        "--cpu-model", metavar="NAME", help="A QEMU CPU model, or host. Default: the best that all hosts have."
    ),
    click.option("--disk-bus", type=BUS, help=f"Bus of the root disk. {BUS_HELP}"),
    click.option("--cdrom", metavar="IMAGE", help="An ISO image for the CD drive."),
    click.option("--boot", metavar="DRIVES", help="Boot order: root, cdrom and names of disks. Default: root,cdrom."),
    click.option(
        "--firmware",
        type=click.Choice(["bios", "uefi", "uefi-secure"]),
        help="uefi-secure enforces Secure Boot with Microsoft's keys. Default: bios, unless the image needs UEFI.",
    ),
    click.option("--tpm/--no-tpm", default=None, help="Give the VM a TPM 2.0."),
    click.option("--watchdog/--no-watchdog", default=None, help="Give the VM a watchdog, which resets a hung guest."),
    click.option(
        "--health-check",
        metavar="CHECK",
        help="Reset the guest when it stops answering: agent, tcp:PORT, tcp:ADDRESS:PORT or none. The default timeout "
        "is 60s; append ,timeout=2m for another.",
    ),
    click.option(
        "--tag", "tags", multiple=True, metavar="TAG", help="Add a tag, such as prod or team=web. Repeatable."
    ),
)


def shared_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options. The command passes all but ``cpu_model`` to `configuration_from`."""
    for option in reversed(_SHARED):
        command = option(command)
    return command


def configuration_from(
    *, boot: str | None, health_check: str | None, tags: tuple[str, ...], **others: Any
) -> "Configuration":
    """Convert the values of `shared_options`."""
    from plasmacloud.vmc.model.configuration import Configuration

    return Configuration(
        boot=None if boot is None else tuple(drive.strip() for drive in boot.split(",")),
        health_check="" if health_check == "none" else health_check,
        tags=tags or None,
        **others,
    )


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


class DiskOption(ParamType["tuple[str, WantedDisk]"]):
    """``SIZE[,name=NAME][,bus=BUS][,image=IMAGE]``, converted to the name and the disk."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> "tuple[str, WantedDisk]":
        from plasmacloud.vmc.model.configuration import WantedDisk

        try:
            fields = _fields(str(value), "size", ("name", "bus", "image"))
            size_bytes = 0 if fields.get("size", "0") == "0" else parse_size(fields["size"])
        except ConfigError as error:
            self.fail(f"{error}: {error.hint}" if error.hint else str(error), param, ctx)
        bus: Any = BUS.convert(fields.get("bus", "virtio"), param, ctx)
        return fields.get("name", ""), WantedDisk(size_bytes=size_bytes, image=fields.get("image", ""), bus=bus)


class GivenNic(NamedTuple):
    """The value of a --network option. Keys that were not given are None."""

    network: str
    mac: str | None
    vlan: int | None
    model: Any

    @property
    def settings(self) -> dict[str, Any]:
        """The fields of `Configuration` that make this the first NIC."""
        return {"mac": self.mac, "vlan": self.vlan, "nic_model": self.model}

    def wanted(self) -> "WantedNic":
        from plasmacloud.vmc.model.configuration import WantedNic

        return WantedNic(network=self.network, mac=self.mac or "", vlan=self.vlan or 0, model=self.model or "virtio")


class NicOption(ParamType[GivenNic]):
    """``NETWORK[,mac=MAC][,vlan=TAG][,model=MODEL]``."""

    name = "network"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> GivenNic:
        from plasmacloud.vmc.model.network_names import stored

        try:
            fields = _fields(str(value), "network", ("mac", "vlan", "model"))
            stored(fields.get("network", ""))
        except ConfigError as error:
            self.fail(f"{error}: {error.hint}" if error.hint else str(error), param, ctx)
        model = NIC_MODEL.convert(fields["model"], param, ctx) if "model" in fields else None
        vlan = VLAN(fields["vlan"], param, ctx) if "vlan" in fields else None
        return GivenNic(fields["network"], fields.get("mac"), vlan, model)


def with_disks(configuration: "Configuration", disks: "tuple[tuple[str, WantedDisk], ...]") -> "Configuration":
    """Add the values of a new VM's --disk options, of which the first describes the root disk."""
    from msgspec.structs import replace

    from plasmacloud.vmc.service.vm_devices import free_disk_name

    if not disks:
        return configuration
    (root_name, root), *others = disks
    if root_name not in ("", "root") or root.image:
        raise click.UsageError("the first --disk is the root disk; use `--disk 0` before the others to keep its size")
    named: dict[str, WantedDisk] = {}
    for name, disk in others:
        if name in named:
            raise click.UsageError(f"two disks are called {name}")
        named[name or free_disk_name([*named, *(each for each, _ in others)])] = disk
    bus = root.bus if root.bus != "virtio" else configuration.disk_bus
    return replace(configuration, disk_bus=bus, disks=named or None)


def with_nics(configuration: "Configuration", nics: tuple[GivenNic, ...]) -> "Configuration":
    """Add the values of --network options. The caller passes on the network of the first."""
    from msgspec.structs import replace

    if not nics:
        return configuration
    further = {f"nic{slot}": nic.wanted() for slot, nic in enumerate(nics) if slot}
    return replace(configuration, **nics[0].settings, nics=further or None)
