"""Keeps the stop order across machines that shut down at the same time, as they do when a UPS runs low.

Each machine stops its roles in reverse order. In addition, its storage waits for the guests of the other machines that
are shutting down, and its store member waits for their storage. No machine waits for one that keeps running.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import ClientTls
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster import records
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.replica_hold import hold_replicas
from plasmacloud.cluster.supervisor.halt import STORAGE_ROLES
from plasmacloud.cluster.supervisor.machine_state import MachineState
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


async def follow_peers(machine: MachineConfig) -> AsyncIterator[frozenset[str]]:
    """Yield `needed_roles` again and again. If all machines are stopping, first hold the replicas in place."""
    loop, is_held = asyncio.get_running_loop(), False
    together_until_s = loop.time() + _TOGETHER_S
    with contextlib.suppress(PlasmaError, msgspec.MsgspecError):
        tls = None if machine.tls is None else ClientTls(machine.tls)
        async with Client(f"@{machine.endpoints_file}", tls=tls, timeout=ANSWER_S) as client:
            found = await client.get(records.ALIVE, prefix=True, serializable=True)
            urls = {each.name: each.url for each in (records.decode(kv.value, records.MachineStatus) for kv in found)}
            while asked := [ask_state(url, machine.tls) for name, url in urls.items() if name != machine.name]:
                early, others = loop.time() < together_until_s, list(filter(None, await asyncio.gather(*asked)))
                together = all(each.stopping for each in others)
                if together and others and not is_held:
                    is_held = True
                    with contextlib.suppress(ClientError):
                        await hold_replicas(client, urls)
                yield EVERYTHING if early and not together else needed_roles(others)
                await asyncio.sleep(_LOOK_S)
