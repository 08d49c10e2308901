"""The cluster-wide settings of live migration. Users write them, and the source host of a migration reads them."""

from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import format_size
from plasmacloud.vmc.model.records import PREFIX

if TYPE_CHECKING:
    from plasmacloud.client import Client

SETTINGS_KEY: Final = PREFIX + "migration/settings"
MIN_BANDWIDTH: Final = 20 << 20
"""In bytes per second. At this rate, two passes over a guest's memory fit into the time limit of its migration."""
MAX_BANDWIDTH: Final = 1 << 40
"""The limit that stands for none. QEMU's default of 128 MiB/s is below network speed."""


class MigrationSettings(msgspec.Struct, frozen=True, kw_only=True):
    """``bandwidth`` limits each migration, in bytes per second. 0 means no limit."""

    bandwidth: Annotated[int, msgspec.Meta(ge=0, le=MAX_BANDWIDTH)] = 0


async def read_bandwidth(client: "Client") -> int:
    """Return `MigrationSettings.bandwidth`. An undecodable record is ignored. Raises `ClientError`."""
    stored = (await client.get(SETTINGS_KEY)).first
    try:
        return 0 if stored is None else msgspec.json.decode(stored.value, type=MigrationSettings).bandwidth
    except msgspec.MsgspecError:
        return 0


async def write_bandwidth(client: "Client", bandwidth: int) -> None:
    """Set `MigrationSettings.bandwidth`. Raises `ConfigError` and `ClientError`."""
    if bandwidth and not MIN_BANDWIDTH <= bandwidth <= MAX_BANDWIDTH:
        raise ConfigError(
            f"the bandwidth must be between {format_size(MIN_BANDWIDTH)} and {format_size(MAX_BANDWIDTH)} per second",
            hint="slower migrations would time out; 0 removes the limit",
        )
    await client.put(SETTINGS_KEY, msgspec.json.encode(MigrationSettings(bandwidth=bandwidth)))
