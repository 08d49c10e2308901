"""Gives the keeper what it needs from the store to hold the host's lease, and to keep guests running without it.

The keeper is told the cluster's lease setting, and which storage servers to ask for each guest's grants. It keeps both
when the agent restarts. Once the host has a lease again, the agent confirms which guests still belong to the host.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Any, Final

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client, ClientError, KeyValue
from plasmacloud.vmc.host import protocol
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient, KeeperRefused, KeeperTimeout
from plasmacloud.vmc.host.config import AgentConfig
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import FAILOVER, failover_settings_in
from plasmacloud.vmc.model.grants import LOCAL_SERVER
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, SERVERS, VMS, Owner, Phase
from plasmacloud.vmc.model.replica_status import find_disk
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, Export
from plasmacloud.vmc.storage.shared.ceph.pool_files import socket_name
from plasmacloud.vmc.storage.shared.tls import address_of

_LOOK_EVERY_S: Final = 1.0
_AT_MOST_EVERY_S: Final = 0.1
_READ_WITHIN_S: Final = 1.0

View = Mapping[str, KeyValue]


class LeaseSupport:
    """One of the agent's tasks. Call `run` again if it fails."""

    def __init__(self, config: AgentConfig, client: Client, keeper: KeeperClient) -> None:
        self._config = config
        self._client = client
        self._keeper = keeper
        self._addresses: dict[str, str] = {}  # by server key; kept when the server's record expires
        self._told: dict[tuple[str, str, int], tuple[tuple[str, ...], bool, float]] = {}

    async def run(self) -> None:
        """Run until the keeper exits. Raises `ClientError` if the initial read of the store fails."""
        async with self._client.mirror([COPIES, EXPORTS, FAILOVER, OWNERS, SERVERS, VMS]) as mirror:
            while not self._keeper.gone.is_set():
                view, revision = self._keeper.view, mirror.revision
                with contextlib.suppress(KeeperRefused, KeeperTimeout, ClientError):  # The next round tries again.
                    await self._update(mirror.current)
                    if view.may_run:
                        for guest in (guest for guest in view.guests if guest.unconfirmed):
                            await self._confirm(guest, view.epoch)
                await asyncio.sleep(_AT_MOST_EVERY_S)
                waits: list[asyncio.Task[Any]] = [
                    asyncio.create_task(mirror.changed(revision, _LOOK_EVERY_S)),
                    asyncio.create_task(self._keeper.wait_for_new_view(view)),
                ]
                try:
                    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    await cancel_all(*waits)

    async def _update(self, view: View) -> None:
        ttl_s = failover_settings_in(view).lease_s or self._config.host.lease_ttl_s
        if ttl_s != self._keeper.view.wanted_ttl_s:
            await self._keeper.request(protocol.SetLease, ttl_s=ttl_s)
        guests = {(g.vm, g.uuid, g.generation): g for g in self._keeper.view.guests if g.state is not GuestState.ENDED}
        self._told = {instance: told for instance, told in self._told.items() if instance in guests}
        for instance, guest in guests.items():
            servers, resume = self._servers(view, guest), _should_run(view, guest)
            spec = decode_or_none(view.get(VMS + guest.vm), records.VmSpec)
            timeout_s = spec.guest_timeout_s(self._config.host.stop_within_s) if spec is not None else 0.0
            if self._told.get(instance) != (servers, resume, timeout_s):
                await self._keeper.request(
                    protocol.UseGrants,
                    vm=guest.vm,
                    generation=guest.generation,
                    servers=servers,
                    resume=resume,
                    stop_timeout_s=timeout_s,
                )
                self._told[instance] = servers, resume, timeout_s

    def _servers(self, view: View, guest: GuestView) -> tuple[str, ...]:
        """Return the addresses of all servers whose grants the guest may need."""
        copies = decode_or_none(view.get(COPIES + find_disk(view, guest.vm, guest.uuid)), Copies)
        if copies is None:
            return ()
        if copies.backend:
            return (LOCAL_SERVER + socket_name(copies.pool, "grants"),)
        keys = sorted(
            {f"{SERVERS}{copies.pool}/{name}" for name in (*copies.complete, copies.joining, *copies.holders)}
        )
        for key in keys:
            if server := decode_or_none(view.get(key), DiskServer):
                self._addresses[key] = address_of(server)
        return tuple(self._addresses[key] for key in keys if key in self._addresses)

    async def _confirm(self, guest: GuestView, epoch: int) -> None:
        """Put a guest under the new lease if the store, read after that lease was acquired, still assigns it here."""
        key = OWNERS + guest.vm
        found = (await self._client.get(key, timeout=_READ_WITHIN_S)).first
        owner = decode_or_none(found, Owner)
        ours = (self._config.host.name, self._config.incarnation, guest.uuid, guest.generation)
        if owner is not None and (owner.host, owner.incarnation, owner.uuid, owner.generation) == ours:
            await self._keeper.request(protocol.Confirm, vm=guest.vm, generation=guest.generation, epoch=epoch)


def _should_run(view: View, guest: GuestView) -> bool:
    """Return whether nothing but a lost lease or a disk error is a reason for the guest to be paused."""
    owner = decode_or_none(view.get(OWNERS + guest.vm), Owner)
    spec = decode_or_none(view.get(VMS + guest.vm), records.VmSpec)
    export = decode_or_none(view.get(EXPORTS + guest.vm), Export)
    if owner is None or spec is None or export is None:
        return False
    return owner.phase is Phase.RUNNING and not spec.paused and not export.moving
