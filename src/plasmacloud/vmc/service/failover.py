"""Read and change the cluster-wide failover settings. The controller and the hosts apply them."""

import math
import time
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.failover_settings import (
    FAILOVER,
    LEASE_KEY,
    MAX_LEASE_S,
    MAX_RESTART_DELAY_S,
    MIN_LEASE_S,
    RESTART_DELAY_KEY,
    SUSPENSION_KEY,
    FailoverSettings,
    LeaseSetting,
    RestartDelay,
    Suspension,
    failover_settings_in,
)

if TYPE_CHECKING:
    from plasmacloud.client import Client

MAX_SUSPENSION_S: Final = 7 * 86_400


async def read_settings(client: "Client") -> FailoverSettings:
    """Return the settings in force."""
    return failover_settings_in({kv.key.decode(): kv for kv in await client.get(FAILOVER, prefix=True)})


async def set_lease(client: "Client", lease_s: float | None) -> None:
    """Set the lease of all hosts, or with None, let each use its own. Raises `ConfigError`."""
    if lease_s is None:
        await client.delete(LEASE_KEY)
        return
    await client.put(LEASE_KEY, rewrite((await client.get(LEASE_KEY)).first, lease_setting(lease_s)))


def lease_setting(lease_s: float) -> LeaseSetting:
    """Return the record of a lease. Raises `ConfigError` if it is out of range."""
    if not MIN_LEASE_S <= lease_s <= MAX_LEASE_S or lease_s != int(lease_s):
        raise ConfigError("the lease must be a whole number of seconds between 2s and 1h")
    return LeaseSetting(lease_s=int(lease_s))


async def set_restart_delay(client: "Client", delay_s: float) -> None:
    """Set how long the VMs of a silent host wait for it. Raises `ConfigError`."""
    if not 0 <= delay_s <= MAX_RESTART_DELAY_S or delay_s != int(delay_s):
        raise ConfigError("the restart delay must be a whole number of seconds between 0s and 1h")
    stored = (await client.get(RESTART_DELAY_KEY)).first
    await client.put(RESTART_DELAY_KEY, rewrite(stored, RestartDelay(delay_s=int(delay_s))))


async def suspend(client: "Client", *, for_s: float, reason: str = "") -> None:
    """Keep VMs on unreachable hosts for ``for_s`` seconds from now. Raises `ConfigError`.

    The store restarts the countdown when its leader changes, so a suspension can last longer, but never shorter.
    """
    if not 1 <= for_s <= MAX_SUSPENSION_S:
        raise ConfigError("failover can be suspended for 1s to 7d")
    lease = await client.lease_grant(math.ceil(for_s))
    suspension = Suspension(reason=reason, until_ns=time.time_ns() + int(for_s * 1e9))
    await client.put(SUSPENSION_KEY, msgspec.json.encode(suspension), lease=lease.id)


async def resume(client: "Client") -> bool:
    """End a suspension, and return whether there was one."""
    return (await client.delete(SUSPENSION_KEY)).deleted > 0
