"""Every default of a cluster that a release has changed, with today's recommendation and its consequence.

A new cluster gets the recommendations. An upgraded one keeps its behaviour until an operator adopts them. A setting
that has a command of its own also keeps its own key, which the servers read; a missing key means the older behaviour.
"""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, Txn, missing, put
from plasmacloud.cluster.records import AUTO_MEMBERS, MACHINES
from plasmacloud.control.cluster_defaults import RECOMMENDED, changing_defaults, defaults_in
from plasmacloud.control.cluster_level import require
from plasmacloud.control.level_census import HOSTS, PREFIX, View, read_view
from plasmacloud.vmc.model import migration_settings as migration
from plasmacloud.vmc.model.failover_settings import (
    NEW_RESTART_DELAY_S,
    RESTART_DELAY_KEY,
    RestartDelay,
    failover_settings_in,
)
from plasmacloud.vmc.model.records import ASK_KEY
from plasmacloud.vmc.service.vms.checks import check_hardware
from plasmacloud.vmc.service.vms.errors import Busy

_ATTEMPTS: Final = 5


class Default(msgspec.Struct, frozen=True, kw_only=True):
    """A default of the cluster. ``consequence`` says what adopting the ``recommended`` value changes."""

    name: str
    current: str
    recommended: str
    consequence: str
    renames_disks: bool
    """Whether a change can give the disks of new Linux guests other names."""


class DefaultsChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``adopt`` names the defaults that get their recommended value. The other fields choose a value instead."""

    adopt: tuple[str, ...] = ()
    hardware: int | None = None
    image_cloud_init: bool | None = None

    @property
    def chosen(self) -> dict[str, object]:
        """The chosen values, by the name of their default."""
        values = {"hardware": self.hardware, "image-cloud-init": self.image_cloud_init}
        return {name: value for name, value in values.items() if value is not None}

    def text_for(self, default: Default) -> str:
        """Return what `Default.current` will be after this change."""
        return _text(
            self.chosen.get(default.name, default.recommended if default.name in self.adopt else default.current)
        )


class _Entry(NamedTuple):
    """A default is a field of `ClusterDefaults`, or else has a ``key``, whose recommended value is ``record``."""

    read: Callable[[View], object]
    recommended: object
    consequence: str
    key: str = ""
    record: bytes = b""
    feature: str = ""
    """Its entry in `FEATURE_LEVELS`, if the previous release would ignore a change."""


DEFAULTS: Final = {
    "hardware": _Entry(
        lambda view: defaults_in(view).hardware,
        RECOMMENDED.hardware,
        "New VMs can be resized while they run, and can use host devices. Their cloud-init disk comes last, so a data "
        "disk that was /dev/vdc becomes /dev/vdb. A second site needs release 0.6.0 or later to start them.",
        feature="cluster-defaults",
    ),
    "image-cloud-init": _Entry(
        lambda view: defaults_in(view).image_cloud_init,
        RECOMMENDED.image_cloud_init,
        "The VMs of new images get a cloud-init disk, which sets their host name and enables DHCP. Below hardware "
        "version 5 it comes before the data disks, so a data disk that was /dev/vdb becomes /dev/vdc.",
        feature="cluster-defaults",
    ),
    "restart-delay": _Entry(
        lambda view: "none" if (delay_s := failover_settings_in(view).restart_delay_s) is None else f"{delay_s}s",
        f"{NEW_RESTART_DELAY_S}s",
        f"A replugged cable restarts no guest. In return, a dead host's VMs restart {NEW_RESTART_DELAY_S} s later, "
        "unless the host has two links.",
        RESTART_DELAY_KEY,
        RestartDelay(delay_s=NEW_RESTART_DELAY_S).record,
        feature="restart-delay",
    ),
    "on-host-stop": _Entry(
        migration.host_stop_in,
        migration.HostStop.MIGRATE,
        "A host that stops or reboots migrates its guests to other hosts, instead of shutting them down.",
        migration.HOST_STOP_KEY,
        migration.HostStop.MIGRATE.record,
    ),
    "auto-repair": _Entry(
        migration.auto_repair_in,
        migration.AutoRepair.FULL,
        "The cluster live-migrates VMs by itself, to restore their placement rules and to even out the load.",
        migration.AUTO_REPAIR_KEY,
        migration.AutoRepair.FULL.record,
    ),
    "automatic-store": _Entry(
        lambda view: AUTO_MEMBERS in view,
        True,
        "The cluster replaces a removed store member, and grows the store to five members from seven machines.",
        AUTO_MEMBERS,
    ),
    "prompts": _Entry(
        lambda view: ASK_KEY in view,
        True,
        "Commands that are typed at a terminal ask before they destroy data. Scripts are not asked.",
        ASK_KEY,
        b"true",
    ),
}


async def list_defaults(client: Client) -> list[Default]:
    """Return each default beside its recommendation. Raises `ClientError`."""
    view, _ = await read_view(client, [PREFIX, HOSTS, *(entry.key for entry in DEFAULTS.values() if entry.key)])
    return [
        Default(
            name=name,
            current=_text(entry.read(view)),
            recommended=_text(entry.recommended),
            consequence=entry.consequence,
            renames_disks=not entry.key,
        )
        for name, entry in DEFAULTS.items()
    ]


async def change_defaults(client: Client, change: DefaultsChange) -> None:
    """Make the whole change, or none of it. Raises `ConfigError`, `LevelError`, `Busy` and `ClientError`."""
    _check_names(change.adopt)
    values = change.chosen
    if twice := sorted(values.keys() & set(change.adopt)):
        raise ConfigError(f"{twice[0]} cannot both be adopted and be given a value")
    if change.hardware is not None:
        check_hardware(change.hardware)
    values |= {name: DEFAULTS[name].recommended for name in change.adopt}
    for feature in sorted({DEFAULTS[name].feature for name in values} - {""}):
        await require(client, feature)
    fields = {name.replace("-", "_"): value for name, value in values.items() if not DEFAULTS[name].key}
    for _ in range(_ATTEMPTS):
        txn = changing_defaults((await read_view(client, [PREFIX, HOSTS]))[0], **fields) if fields else Txn()
        if (await client.txn(_adopting(txn, values))).succeeded:
            return
    raise Busy("the defaults kept changing", hint="try again")


async def adopt_if_new(client: Client, machine: str) -> None:
    """Give the recommendations to a cluster that ``machine`` is founding. `keep_defaults` stores the rest."""
    is_new = Txn().when(missing(MACHINES + machine), missing(migration.HOST_STOP_KEY))
    await client.txn(_adopting(is_new, DEFAULTS))


def _adopting(txn: Txn, names: Collection[str]) -> Txn:
    return txn.then(*(put(entry.key, entry.record) for name, entry in DEFAULTS.items() if entry.key and name in names))


def _check_names(names: Collection[str]) -> None:
    if unknown := sorted(set(names) - DEFAULTS.keys()):
        raise ConfigError(f"there is no default {unknown[0]!r}", hint=f"the defaults are {', '.join(DEFAULTS)}")


def _text(value: object) -> str:
    return ("on" if value else "off") if isinstance(value, bool) else str(value)
