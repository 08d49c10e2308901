"""Permanent removal of a machine: its store membership, its records and its local files.

Every step is idempotent, so repeating the command completes an interrupted removal.
"""

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.client import Client, Txn
from plasmacloud.client.ops import delete
from plasmacloud.cluster import records
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.members import list_machines
from plasmacloud.cluster.seen_level import forget_level
from plasmacloud.cluster.supervisor.machine_state import running_supervisor
from plasmacloud.cluster.systemd import UNIT, control, runs_here
from plasmacloud.control.zone_records import ZONES
from plasmacloud.vmc.model.storage_records import STORAGE_STOPS

STOPS_S: Final = 120.0
_POLL_S: Final = 0.1


async def leave_store(client: Client, name: str) -> bool:
    """Remove a store member, and return whether it existed. The store refuses if it would lose its quorum."""
    members = (await client.member_list()).members
    found = next((member for member in members if member.name == name), None)
    if found is None:
        return False
    if len(members) == 1:
        raise ConfigError(
            f"{name} is the last member of the store", hint="to destroy the cluster, stop it and remove its data"
        )
    await client.member_remove(found.id)
    return True


async def forget(client: Client, name: str) -> None:
    """Delete a machine's records, after which its certificate is no longer renewed or, if closed, accepted."""
    prefixes = records.MACHINES, records.ALIVE, ZONES, STORAGE_STOPS
    await client.txn(Txn().then(*(delete(prefix + name) for prefix in prefixes)))


async def give_up_authority(client: Client, machine: MachineConfig) -> None:
    """Delete this machine's copy of the CA's key, which can sign for any user, if another machine has the key."""
    others = (each.status for each in await list_machines(client) if each.name != machine.name)
    if machine.pki and any(status is not None and status.admits for status in others):
        await asyncio.to_thread(Path(machine.pki, "ca.key").unlink, missing_ok=True)


def stop_server(machine: MachineConfig) -> None:
    """Stop the local `plasma server` and wait until all roles have exited. Raises `PlasmaError`."""
    if runs_here():
        control("disable", "--now", "--no-block", UNIT)
    elif pid := running_supervisor(machine.run_dir):
        os.kill(pid, signal.SIGTERM)  # only once: a second signal would kill the guests
    deadline = time.monotonic() + STOPS_S
    while running_supervisor(machine.run_dir):
        if time.monotonic() > deadline:
            raise PlasmaError(f"`plasma server` is still running after {STOPS_S:.0f} s", hint="repeat the command")
        time.sleep(_POLL_S)


def archive_config(machine: MachineConfig, config: Path) -> None:
    """Rename the configuration and certificates, so that the machine can join another cluster. Raises `ConfigError`.

    The remembered release level goes first, because the next cluster may have a lower one.
    """
    try:
        forget_level(machine.run_dir)
        for place in (Path(machine.pki), config):
            if machine.pki and place.exists():
                place.rename(place.with_name(f"{place.name}.left-{time.time_ns() // 10**9}"))
    except OSError as error:
        raise ConfigError(f"cannot remove {error.filename}: {error.strerror}", hint="run it as root") from error
