"""The cluster-wide settings of live migration. Users write them, and the controller and the hosts read them."""

from collections.abc import Mapping
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.units import format_size
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.records import PREFIX

if TYPE_CHECKING:
    from plasmacloud.client import Client, KeyValue

SETTINGS_KEY: Final = PREFIX + "migration/settings"
HOST_STOP_KEY: Final = PREFIX + "migration/host-stop"
AUTO_REPAIR_KEY: Final = PREFIX + "migration/auto-repair"
MIN_BANDWIDTH: Final = 20 << 20
"""In bytes per second. Even a lightly loaded guest changes its memory faster than a lower rate could follow."""
MAX_BANDWIDTH: Final = 1 << 40
"""The limit that stands for none. QEMU's default of 128 MiB/s is below network speed."""


class MigrationSettings(msgspec.Struct, frozen=True, kw_only=True):
    """``bandwidth`` limits each migration, in bytes per second. 0 means no limit."""

    bandwidth: Annotated[int, msgspec.Meta(ge=0, le=MAX_BANDWIDTH)] = 0


class HostStop(StrEnum):
    """What happens to the guests of a host that stops. By default, they migrate."""

    MIGRATE = "migrate"
    SHUTDOWN = "shutdown"

    @property
    def record(self) -> bytes:
        """The value of `HOST_STOP_KEY`."""
        return msgspec.json.encode(self)


class AutoRepair(StrEnum):
    """Which of the planner's moves the controller makes by itself. By default, it makes all."""

    OFF = "off"
    RULES = "rules"  # all but those that only even out the load
    FULL = "full"

    @property
    def record(self) -> bytes:
        """The value of `AUTO_REPAIR_KEY`."""
        return msgspec.json.encode(self)


def auto_repair_in(view: Mapping[str, "KeyValue"]) -> AutoRepair:
    """Return the setting in a view of the store. An unknown value permits no moves."""
    if (stored := view.get(AUTO_REPAIR_KEY)) is None:
        return AutoRepair.FULL
    return decode_or_none(stored, AutoRepair) or AutoRepair.OFF


async def read_auto_repair(client: "Client") -> AutoRepair:
    """Return which moves the controller makes by itself. Raises `ClientError`."""
    return auto_repair_in({stored.key.decode(): stored for stored in await client.get(AUTO_REPAIR_KEY)})


async def write_auto_repair(client: "Client", mode: AutoRepair) -> None:
    """Set which moves the controller makes by itself. Raises `ClientError`."""
    await client.put(AUTO_REPAIR_KEY, mode.record)


def host_stop_in(view: Mapping[str, "KeyValue"]) -> HostStop:
    """Return the setting in a view of the store."""
    return decode_or_none(view.get(HOST_STOP_KEY), HostStop) or HostStop.MIGRATE


async def read_host_stop(client: "Client") -> HostStop:
    """Return what happens to the guests of a host that stops. Raises `ClientError`."""
    return host_stop_in({stored.key.decode(): stored for stored in await client.get(HOST_STOP_KEY)})


async def write_host_stop(client: "Client", policy: HostStop) -> None:
    """Set what happens to the guests of a host that stops. Raises `ClientError`."""
    await client.put(HOST_STOP_KEY, policy.record)


async def read_bandwidth(client: "Client") -> int:
    """Return `MigrationSettings.bandwidth`. Raises `ClientError`."""
    return decode_bandwidth((await client.get(SETTINGS_KEY)).first)


def decode_bandwidth(stored: "KeyValue | None") -> int:
    """Return the bandwidth in the record of `SETTINGS_KEY`. An undecodable record is ignored."""
    return settings.bandwidth if (settings := decode_or_none(stored, MigrationSettings)) else 0


async def write_bandwidth(client: "Client", bandwidth: int) -> None:
    """Set `MigrationSettings.bandwidth`. Raises `ConfigError` and `ClientError`."""
    if bandwidth and not MIN_BANDWIDTH <= bandwidth <= MAX_BANDWIDTH:
        raise ConfigError(
            f"the bandwidth must be between {format_size(MIN_BANDWIDTH)} and {format_size(MAX_BANDWIDTH)} per second",
            hint="slower migrations would rarely finish; 0 removes the limit",
        )
    stored = (await client.get(SETTINGS_KEY)).first
    await client.put(SETTINGS_KEY, rewrite(stored, MigrationSettings(bandwidth=bandwidth)))
