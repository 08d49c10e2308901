"""Keeps the replicas of VM disks in place while the whole cluster, or a storage machine, is stopped and started.

Storage servers never stop or start at exactly the same time. Without the hold, those that run would replace the others'
replicas, and every disk would need a full resync.
"""

import asyncio
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, ClientError, Txn, delete, mod_revision, put
from plasmacloud.client.mirror import read_prefixes
from plasmacloud.cluster.records import MACHINES
from plasmacloud.cluster.supervisor.halt import Stage, read_halt
from plasmacloud.cluster.supervisor.machine_state import MachineState, read_state
from plasmacloud.cluster.supervisor.policy import RoleState
from plasmacloud.cluster.supervisor.readiness import ask_state

REPLICA_HOLD: Final = "/plasmacloud/vmc/v1/replica-hold/all"
"""The key that storage servers obey. It repeats `vmc.model.records`, which `cluster` may not import."""
STORAGE_STOPS: Final = "/plasmacloud/vmc/v1/storage-stops/"
"""This repeats `vmc.model.storage_records` too."""
_SERVERS: Final = "/plasmacloud/vmc/v1/servers/"
_COPIES: Final = "/plasmacloud/vmc/v1/copies/"
_STOP_TTL_S: Final = 30 * 60
LONGEST_S: Final = 300.0
"""How long the machines that are back wait for the others."""
_LOOK_S: Final = 1.0
_STORE_RETRIES: Final = 10
"""The wait for a resync survives this many failed reads in a row, which outlast an election."""

log = get_logger("server")


class _Server(msgspec.Struct):
    """The fields of `vmc.model.storage_records.DiskServer` that a stop needs."""

    name: str
    host: str = ""


class _Copies(msgspec.Struct):
    """The fields of `vmc.model.storage_records.Copies` that a stop needs."""

    vm: str
    server: str
    replica: str = ""
    in_sync: bool = False
    deleted: bool = False


async def hold_replicas(client: Client, machines: Mapping[str, str]) -> None:
    """Set the hold until these machines, given with their API URLs, are back. Raises `ClientError`."""
    await client.put(REPLICA_HOLD, msgspec.json.encode(machines))


async def announce_storage_stop(client: Client, machine: str) -> None:
    """Make the other storage servers await this machine's replicas, unless it has left. Raises `ClientError`."""
    lease = await client.lease_grant(_STOP_TTL_S)
    await client.txn(
        Txn().when(mod_revision(MACHINES + machine) > 0).then(put(STORAGE_STOPS + machine, "{}", lease=lease.id))
    )


class ResyncWait:
    """A stopping machine's wait for the resyncs of the disks whose only current replica it has."""

    def __init__(self, client: Client, machine: str) -> None:
        self._client, self._machine = client, machine
        self._vms: set[str] = set()
        self._retries = 1  # Until a resync is known, a store outage must hardly delay the stop.

    async def continues(self, stopping: Collection[str]) -> bool:
        """Return whether such a resync may still be running to a machine that is not ``stopping``."""
        try:
            vms = await self._read_vms(stopping)
        except (ClientError, msgspec.MsgspecError) as error:
            self._retries -= 1
            if self._retries < 0:  # No resync can finish without the store.
                log.warning("cannot read the store; stopping without waiting for resyncs", problem=str(error))
            return self._retries >= 0
        if vms and vms != self._vms:
            log.info("waiting for resyncs, because only this machine has a current replica", vms=",".join(sorted(vms)))
        elif self._vms and not vms:
            log.info("no resync needs this machine any longer; stopping")
        self._vms, self._retries = vms, _STORE_RETRIES
        return bool(vms)

    async def _read_vms(self, stopping: Collection[str]) -> set[str]:
        view = await read_prefixes(self._client, _SERVERS, _COPIES)
        servers = [msgspec.json.decode(kv.value, type=_Server) for key, kv in view.items() if key.startswith(_SERVERS)]
        disks = [msgspec.json.decode(kv.value, type=_Copies) for key, kv in view.items() if key.startswith(_COPIES)]
        local = {server.name for server in servers if server.host == self._machine}
        staying = {server.name for server in servers if server.host not in stopping}
        return {
            it.vm for it in disks if it.server in local and it.replica in staying and not (it.in_sync or it.deleted)
        }


def is_back(state: MachineState | None) -> bool:
    """Return whether a machine is up, with its storage server if it has one."""
    if state is None or state.stopping:
        return False
    return all(role.state is RoleState.READY for role in state.roles if role.name == "pool")


async def release_when_back(client: Client, run_dir: Path, tls: TlsFiles | None) -> None:
    """Remove the hold once all machines are back or `LONGEST_S` has passed. Return at once if this one is not back."""
    loop, was_back = asyncio.get_running_loop(), False
    deadline_s = loop.time() + LONGEST_S
    while True:
        own = read_state(run_dir)
        if own is None or not is_back(own) or read_halt(run_dir, own.supervisor).stage is not Stage.RUNNING:
            return
        if (found := (await client.get(REPLICA_HOLD)).first) is None:
            return
        if was_back or loop.time() > deadline_s:  # one look later, so that their servers have registered
            await client.txn(Txn().when(mod_revision(REPLICA_HOLD) == found.mod_revision).then(delete(REPLICA_HOLD)))
            return
        urls = msgspec.json.decode(found.value, type=dict[str, str]).values()
        states = await asyncio.gather(*(ask_state(url, tls) for url in urls))
        was_back = all(map(is_back, states))
        has_storage = any(role.name == "pool" for state in (own, *states) if state for role in state.roles)
        if not has_storage or any(state is not None and state.stopping for state in states):
            deadline_s = loop.time() + LONGEST_S  # A witness that has stayed up does not count the shutdown itself.
        await asyncio.sleep(_LOOK_S)
