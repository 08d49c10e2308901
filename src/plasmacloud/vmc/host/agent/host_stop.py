"""Announces that this host is stopping, and makes the keeper wait while the controller drains it."""

import asyncio
from collections.abc import Collection
from typing import Final, NamedTuple

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.vmc.host import protocol
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from plasmacloud.vmc.host.agent.registration import Registration
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.model.last_replicas import CATCHING_UP, DiskState, disk_states, replica_machines
from plasmacloud.vmc.model.records import COPIES, HOSTS, OWNERS, SERVERS, Phase
from plasmacloud.vmc.model.replica_status import ReplicaStatus, replica_status_in

_LOOK_S: Final = 0.2

log = get_logger("agent")


class Remaining(NamedTuple):
    """The VMs that a stop waits for. ``is_busy`` means that a migration, a shutdown or a resync is in progress."""

    guests: list[str]
    disks: list[str]
    is_busy: bool


def remaining_work(
    host: str, inventory: Inventory, replicas: ReplicaStatus, earlier: Collection[str], exited: Collection[str] = ()
) -> Remaining:
    """Return what keeps a host from stopping. ``earlier`` has the guests of the previous result.

    A guest counts until it runs on its next host. A disk in use counts while this machine has its only current replica
    and another is catching up, as it does after the previous machine's reboot. A guest that has ``exited`` only waits
    for the controller, which is not progress.
    """
    owners = {name: vm.owner for name, vm in inventory.vms.items() if vm.owner is not None and vm.owner.host}
    guests = [
        name
        for name, owner in owners.items()
        if owner.host == host
        or (owner.next_host == host and owner.phase is Phase.MIGRATING)
        or (name in earlier and owner.phase in (Phase.FENCING, Phase.STARTING))
    ]
    stopping = {host, *(name for name, each in inventory.hosts.items() if each.stopping)}
    local = {name for name, server in replicas.servers.items() if server.host == host}
    states = disk_states(host, stopping, replica_machines(replicas.copies.values(), replicas.servers.values()))
    in_use = (it for it in replicas.copies.values() if it.vm in owners and it.server in local)
    disks = {it.vm: states[it.uuid] for it in in_use if states.get(it.uuid) in (*CATCHING_UP, DiskState.OUTDATED)}
    is_busy = any(owners[name].phase in (Phase.MIGRATING, Phase.STOPPING) for name in guests if name not in exited)
    return Remaining(guests, list(disks), is_busy or any(state in CATCHING_UP for state in disks.values()))


async def follow_stop(host: str, client: Client, keeper: KeeperClient, registration: Registration) -> None:
    """Wait for a stop of the host, and follow its drain until the keeper exits. Raises `ClientError`."""
    while not (keeper.view.stopping or keeper.gone.is_set()):
        await keeper.wait_for_new_view(keeper.view)
    if keeper.gone.is_set():
        return
    await registration.announce_stop()
    reader, before = InventoryReader(), Remaining([], [], is_busy=False)
    async with client.mirror([COPIES, HOSTS, OWNERS, SERVERS]) as mirror:
        while True:
            exited = {guest.vm for guest in keeper.view.guests if guest.state is protocol.GuestState.ENDED}
            left = remaining_work(host, reader.read(mirror.view), replica_status_in(mirror.view), before.guests, exited)
            if not (left.guests or left.disks):
                break
            if (left.guests, left.disks) != (before.guests, before.disks):
                log.info("draining the host before it stops", vms=",".join(left.guests), resyncs=",".join(left.disks))
            if keeper.view.may_run and (left.is_busy or left != before):  # Without a lease, the records may be stale.
                await keeper.request(protocol.PostponeStop, by_s=protocol.stop_stall_s())
            before = left
            await asyncio.sleep(_LOOK_S)
    await keeper.request(protocol.PostponeStop, by_s=0.0)
    await keeper.gone.wait()
