"""An operator's word that a host is dead: its VMs go elsewhere at once, instead of after the margins of
`vmc.controller.reconciler`.

It shortens a wait, and proves nothing: the pool closes each disk for older generations before the VM starts elsewhere,
as always. So a wrong word costs the host's VMs a restart, and nobody's data.

A host that renews its lease is alive, whatever anybody says. One that has missed three renewals is silent. If its lease
still lasts, for an hour perhaps, it is revoked in the host's name. A host that was only slow takes another one, which
makes the word void: `vmc.host.keeper.lease_holder` removes the record with its claim.
"""

import asyncio
import time
from typing import TYPE_CHECKING, Final

from plasmacloud.client import LeaseNotFound, Txn, missing, put
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import ConfirmedDeath
from plasmacloud.vmc.service.hosts import no_such_host
from plasmacloud.vmc.service.vms import VmError, read_inventory

if TYPE_CHECKING:
    from plasmacloud.client import Client

_LOOK_EVERY_S: Final = 0.1
_WATCHED_S: Final = 6.0
"""By then a host with the usual lease has renewed it, or is silent."""
_SILENT_AFTER: Final = 1 / 2
"""Of the lease. Hosts renew it after a sixth."""


class HostAnswers(VmError):
    """It holds its lease, and is alive as far as one can tell."""


class RenewalWatch:
    """Finds out whether somebody renews a lease, from how long it still lasts. The store tells that in whole seconds,
    rounded down.
    """

    def __init__(self, now_s: float, left_s: int) -> None:
        self._began_s = now_s
        self._left_s = left_s

    def age_s(self, now_s: float) -> float:
        """How long it has been watched."""
        return now_s - self._began_s

    def renewed(self, now_s: float, left_s: int) -> bool:
        """Whether it lasts longer than it could if nobody had renewed it since the beginning."""
        return left_s > self._left_s + 1 - (now_s - self._began_s)


def silent_in_s(granted_s: int, left_s: int) -> float:
    """When a host whose lease lasts so long counts as silent, if it does not renew it; 0: it does."""
    return max(0.0, left_s + 1 - granted_s * (1 - _SILENT_AFTER))


async def confirm_dead(client: "Client", host: str, *, operator: str, reason: str) -> ConfirmedDeath:
    """Record it. Raises `HostAnswers` for one that is alive, and `NoSuchHost`."""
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
    """Revoke it, if the host is silent. Raises `HostAnswers`."""
    clock = asyncio.get_running_loop().time
    watch = None
    try:
        while True:
            asked_s = clock()  # before it answers, so that the time between two answers is not overrated
            seen = await client.lease_time_to_live(lease)
            watch = watch or RenewalWatch(clock(), seen.ttl_s)
            still_s = silent_in_s(seen.granted_ttl_s, seen.ttl_s)
            if still_s <= 0:
                await client.lease_revoke(lease)
                return
            if watch.renewed(asked_s, seen.ttl_s):
                raise _answers(host)
            if watch.age_s(asked_s) > _WATCHED_S:
                raise HostAnswers(
                    f"{host} may be alive: it has a lease of {seen.granted_ttl_s} s, and has renewed it "
                    f"{seen.granted_ttl_s - seen.ttl_s} s ago",
                    hint=f"it counts as silent in {still_s:.0f} s; try again then",
                )
            await asyncio.sleep(_LOOK_EVERY_S)
    except LeaseNotFound:
        pass  # it has just run out


def _answers(host: str) -> HostAnswers:
    return HostAnswers(
        f"{host} is alive: it holds its lease and renews it",
        hint=f"`plasma host drain {host}` empties it; one that must not run on has to lose its power first",
    )
