"""Keeps the stop order across machines that shut down at the same time, as they do when a UPS runs low.

Each machine stops its roles in reverse order. In addition, its storage waits for the guests of the other machines that
are shutting down, and its store member waits for their storage. No machine waits for one that keeps running, except
that a storage-only machine finishes the resyncs of the disks whose only current replica it has.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import ClientTls
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster import records
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.replica_hold import ResyncWait, announce_storage_stop, hold_replicas
from plasmacloud.cluster.supervisor.halt import STORAGE_ROLES
from plasmacloud.cluster.supervisor.machine_state import MachineState, read_state
from plasmacloud.cluster.supervisor.readiness import ANSWER_S, ask_state

EVERYTHING: Final = STORAGE_ROLES | {"store"}
FOR_SLOW_GUESTS: Final = EVERYTHING | {"slow guests"}
"""Like `EVERYTHING`, but the time does not count against the limit of the wait. The guests have their own limits."""
_TOGETHER_S: Final = 2.0
"""How long an idle machine waits for others to begin their shutdown."""
_LOOK_S: Final = 0.3


def needed_roles(others: Iterable[MachineState]) -> frozenset[str]:
    """Return the roles of this machine that other machines still need in order to stop cleanly."""
    stopping = [state for state in others if state.stopping]
    if any(state.waits_for_slow_guests for state in stopping):
        return FOR_SLOW_GUESTS
    running = {role.name for state in stopping for role in state.roles if role.pid}
    return EVERYTHING if "host" in running else frozenset({"store"}) if running & STORAGE_ROLES else frozenset()


def is_cluster_stop(roles: Mapping[str, Collection[str]], stopping: Collection[str]) -> bool:
    """Return whether no guest can keep running, because all hosts or all storage servers are stopping.

    ``roles`` has the roles of each live machine. A witness has neither role, so it makes no difference.
    """
    groups = ({name for name in roles if role in roles[name]} for role in ("host", "pool"))
    return len(stopping) > 1 and any(group and group.issubset(stopping) for group in groups)


def _is_storage_only(state: MachineState | None) -> bool:
    """Return whether a machine has replicas, but no host agent that would announce its stop."""
    return state is not None and {role.name for role in state.roles} & {"host", "pool"} == {"pool"}


async def follow_peers(machine: MachineConfig) -> AsyncIterator[frozenset[str]]:
    """Yield `needed_roles` again and again. In a stop of the cluster, first hold the replicas in place."""
    loop, stopping, held = asyncio.get_running_loop(), {machine.name}, set[str]()
    together_until_s = loop.time() + _TOGETHER_S
    with contextlib.suppress(PlasmaError, msgspec.MsgspecError):
        tls = None if machine.tls is None else ClientTls(machine.tls)
        async with Client(f"@{machine.endpoints_file}", tls=tls, timeout=ANSWER_S) as client:
            found = await client.get(records.ALIVE, prefix=True, serializable=True)
            alive = [records.decode(kv.value, records.MachineStatus) for kv in found]
            roles = {each.name: [role.name for role in each.roles] for each in alive}
            resync_wait = ResyncWait(client, machine.name)
            if awaits_resync := _is_storage_only(read_state(machine.run_dir)):
                with contextlib.suppress(ClientError):
                    await announce_storage_stop(client, machine.name)
            while asked := [ask_state(each.url, machine.tls) for each in alive if each.name != machine.name]:
                early, others = loop.time() < together_until_s, list(filter(None, await asyncio.gather(*asked)))
                stopping -= {each.name for each in others}  # A machine that no longer answers keeps its last state.
                stopping |= {each.name for each in others if each.stopping}
                if is_cluster_stop(roles, stopping) and not stopping <= held:
                    with contextlib.suppress(ClientError):
                        await hold_replicas(client, {each.name: each.url for each in alive if each.name in stopping})
                        held |= stopping
                if awaits_resync := awaits_resync and await resync_wait.continues(stopping):
                    yield FOR_SLOW_GUESTS
                else:
                    yield EVERYTHING if early and not all(each.stopping for each in others) else needed_roles(others)
                await asyncio.sleep(_LOOK_S)
