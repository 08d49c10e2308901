"""Keeps the replicas of VM disks in place while the whole cluster, or a storage machine, is stopped and started.

Storage servers never stop or start at exactly the same time. Without the hold, those that run would replace the others'
replicas, and every disk would need a full resync.
"""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn, delete, mod_revision, put
from plasmacloud.cluster.records import MACHINES
from plasmacloud.cluster.supervisor.halt import Stage, read_halt
from plasmacloud.cluster.supervisor.machine_state import MachineState, read_state
from plasmacloud.cluster.supervisor.policy import RoleState
from plasmacloud.cluster.supervisor.readiness import ask_state
from plasmacloud.vmc.model.storage_records import REPLICA_HOLD, STORAGE_STOPS

_STOP_TTL_S: Final = 30 * 60
LONGEST_S: Final = 300.0
"""How long the machines that are back wait for the others."""
_LOOK_S: Final = 1.0


async def hold_replicas(client: Client, machines: Mapping[str, str]) -> None:
    """Set the hold until these machines, given with their API URLs, are back. Raises `ClientError`."""
    await client.put(REPLICA_HOLD, msgspec.json.encode(machines))


async def announce_storage_stop(client: Client, machine: str) -> None:
    """Make the other storage servers await this machine's replicas, unless it has left. Raises `ClientError`."""
    lease = await client.lease_grant(_STOP_TTL_S)
    await client.txn(
        Txn().when(mod_revision(MACHINES + machine) > 0).then(put(STORAGE_STOPS + machine, "{}", lease=lease.id))
    )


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
