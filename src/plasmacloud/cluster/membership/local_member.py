"""Starts or removes this machine's store member when its record asks for that.

Every step can be repeated, and the assignment is marked as done last. Without an unfinished assignment, the
configuration file is the operator's and stays as it is.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster import records
from plasmacloud.cluster.join.admission import STORE
from plasmacloud.cluster.leave import give_up_authority, leave_store
from plasmacloud.cluster.machine_config import read_machine
from plasmacloud.cluster.machine_file import with_tables, write_machine
from plasmacloud.cluster.records import MachineRecord, Seat
from plasmacloud.cluster.store_discovery import endpoints_of
from plasmacloud.cluster.supervisor.machine_state import read_state, running_supervisor
from plasmacloud.cluster.supervisor.supervisor_locks import read_hold
from plasmacloud.control.record_rewrite import swap_record

_STEP_S: Final = 1.0
_IDLE_S: Final = 60.0


async def follow_assignment(client: Client, name: str, run_dir: Path) -> None:
    """Execute the machine's assignments until cancelled. Raises `PlasmaError` and `OSError`."""
    async with client.mirror([records.MACHINES + name]) as mirror:
        while True:
            revision = mirror.revision
            await mirror.changed(revision, _IDLE_S if await advance_assignment(client, name, run_dir) else _STEP_S)


async def advance_assignment(client: Client, name: str, run_dir: Path) -> bool:
    """Take the steps that are possible now, and return whether none is left."""
    if (stored := (await client.get(records.MACHINES + name)).first) is None:
        return True
    record = records.decode(stored.value, MachineRecord)
    if record.store is None or record.store.done:
        return True
    local = _LocalMember(run_dir)
    if record.store.seat.is_member:
        members = (await client.member_list()).members
        own = next((member for member in members if member.name == name), None)
        await asyncio.to_thread(local.start, await _store_table(client, endpoints_of(members)), is_new=own is None)
        if own is None or own.is_learner:
            return False
    else:
        await leave_store(client, name)
        if not await asyncio.to_thread(local.stop):
            return False
        await leave_store(client, name)  # A starting member may have added itself just before it stopped.
        await asyncio.to_thread(shutil.rmtree, local.data, ignore_errors=True)
        if local.has_data():
            raise PlasmaError(f"cannot delete the contents of {local.data}")
        if record.seat is Seat.REMOVED:
            await give_up_authority(client, local.machine)
    done = replace(record, store=replace(record.store, done=True))
    return await swap_record(client, records.MACHINES + name, stored, done)


async def _store_table(client: Client, endpoints: Sequence[str]) -> dict[str, object]:
    """Return the settings of a new member. It needs the others' quota, which the operator may have raised."""
    for endpoint in endpoints:
        with contextlib.suppress(ClientError):
            quota = (await client.status(endpoint)).db_size_quota
            return {"join": list(endpoints), "quota-backend-bytes": str(quota or "none")}
    raise PlasmaError("no store member reports its quota")


class _LocalMember:
    """The store role in the configuration file and in the running supervisor."""

    def __init__(self, run_dir: Path) -> None:
        state = read_state(run_dir)
        if state is None or not state.config or not running_supervisor(run_dir):
            raise PlasmaError("`plasma server` is not running")
        self._supervisor, self._file = state.supervisor, Path(state.config)
        self._is_supervised = any(role.name == STORE for role in state.roles)
        self.machine, self._tables = read_machine(self._file, lambda _roles: ())
        self.data = self.machine.directory / STORE

    def has_data(self) -> bool:
        return self.data.is_dir() and any(self.data.iterdir())

    def start(self, table: Mapping[str, object], *, is_new: bool) -> None:
        """Add the store role, and the backup role with it, as a join does."""
        if STORE not in self._tables:
            if is_new and self.has_data():  # A former member's ID is never reused.
                self.data.rename(self.data.with_suffix(f".former-{time.time_ns()}"))
            added = {STORE: table, "backup": {}}
            write_machine(self._file, with_tables(read_text_file(self._file), add=added))
        if not self._is_supervised:
            os.kill(self._supervisor, signal.SIGUSR1)

    def stop(self) -> bool:
        """Remove the store role, and return whether its process has exited."""
        if STORE in self._tables:
            text = read_text_file(self._file)  # A file without any role would be invalid.
            write_machine(
                self._file, with_tables(text, add={"cluster": {}} if len(self._tables) == 1 else {}, remove=STORE)
            )
        if self._is_supervised:
            os.kill(self._supervisor, signal.SIGUSR1)
        return not self._is_supervised and read_hold(self.machine.run_dir, f"{STORE}.lock") is None
