"""Declare a host dead, so that its VMs fail over without the grace periods of `vmc.controller.reconciler`.

A confirmation only shortens a wait; it is not a fence. The pool still fences older generations from each disk before
the VM starts elsewhere. A mistaken confirmation therefore restarts the host's VMs, but loses no data in a pool.

A host that renews its lease is alive and cannot be declared dead. A host that has missed three renewals is
unresponsive, and its lease, which may have an hour left, is revoked on its behalf. A host that was only slow then takes
a new lease, which cancels the confirmation: `vmc.host.keeper.lease_holder` deletes the record when it claims the host.
"""

import asyncio
import time
from typing import TYPE_CHECKING, Final

from plasmacloud.client import LeaseNotFound, Txn, missing, put
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import ConfirmedDeath
from plasmacloud.vmc.service.vms import VmError, no_such_host, read_inventory

if TYPE_CHECKING:
    from plasmacloud.client import Client

_LOOK_EVERY_S: Final = 0.1
_WATCHED_S: Final = 6.0
"""How long to observe the lease. By then, a host with the default TTL has either renewed it or is unresponsive."""
_SILENT_AFTER: Final = 1 / 2
"""The fraction of the TTL after which a host is unresponsive. Hosts renew after one sixth."""


class HostAlive(VmError):
    """The host holds its lease and appears to be alive."""


class RenewalWatch:
    """Detects lease renewals from the remaining TTL, which the store rounds down to whole seconds."""

    def __init__(self, now_s: float, left_s: int) -> None:
        self._began_s = now_s
        self._left_s = left_s

    def age_s(self, now_s: float) -> float:
        """Return how long the lease has been observed."""
        return now_s - self._began_s

    def renewed(self, now_s: float, left_s: int) -> bool:
        """Return whether the remaining TTL is higher than it could be without a renewal."""
        return left_s > self._left_s + 1 - (now_s - self._began_s)


def silent_in_s(granted_s: int, left_s: int) -> float:
    """Return the seconds until a host counts as unresponsive unless it renews its lease, or 0 if it already does."""
    return max(0.0, left_s + 1 - granted_s * (1 - _SILENT_AFTER))


async def confirm_dead(client: "Client", host: str, *, operator: str, reason: str) -> ConfirmedDeath:
    """Record that a host is dead. Raises `HostAlive` if it is alive, or `NoSuchHost`."""
    inventory = await read_inventory(client)
    if host not in inventory.hosts:
        raise no_such_host(host, inventory.hosts)
    alive = (await client.get(records.ALIVE + host)).first
    if alive is not None:
        await _take_lease(client, host, alive.lease)
    said = ConfirmedDeath(operator=operator, reason=reason, since_ns=time.time_ns())
    write = put(records.DEATHS + host, records.encode_record(said))
    if not (await client.txn(Txn().when(missing(records.ALIVE + host)).then(write))).succeeded:
        raise _answers(host)
    return said


async def _take_lease(client: "Client", host: str, lease: int) -> None:
    """Revoke the host's lease if the host is unresponsive. Raises `HostAlive` otherwise."""
    clock = asyncio.get_running_loop().time
    watch = None
    try:
        while True:
            asked_s = clock()  # read before the call, so that the elapsed time is never overestimated
            seen = await client.lease_time_to_live(lease)
            watch = watch or RenewalWatch(clock(), seen.ttl_s)
            still_s = silent_in_s(seen.granted_ttl_s, seen.ttl_s)
            if still_s <= 0:
                await client.lease_revoke(lease)
                return
            if watch.renewed(asked_s, seen.ttl_s):
                raise _answers(host)
            if watch.age_s(asked_s) > _WATCHED_S:
                raise HostAlive(
                    f"{host} may be alive: it has a lease of {seen.granted_ttl_s} s, and renewed it "
                    f"{seen.granted_ttl_s - seen.ttl_s} s ago",
                    hint=f"try again in {still_s:.0f} s, when it counts as unresponsive",
                )
            await asyncio.sleep(_LOOK_EVERY_S)
    except LeaseNotFound:
        pass  # it has just expired


def _answers(host: str) -> HostAlive:
    return HostAlive(
        f"{host} is alive: it is still renewing its lease",
        hint=f"move its VMs with `plasma host drain {host}`, or power it off first",
    )
