"""Divides the VMs of a scheduled run among the machines that can use its destination.

The machine that begins a run is responsible for all of it. Once a VM is due, it invites the others, and each of them
backs up its share. It takes every backup that they have not begun when it gets there, so none of them has to be alive.

A machine takes a turn for each VM. The turns of a destination form one queue in the store, of which the first few run.
They only limit the load: the destination's own locks keep the backups of a source apart.
"""

import asyncio
import contextlib
import secrets
import time
import zlib
from collections.abc import AsyncIterator, Collection, Sequence
from typing import Final

import msgspec

from plasmacloud.backup.folder import Busy
from plasmacloud.backup.sources import Source
from plasmacloud.base import store_keys
from plasmacloud.client import Client, RequestRefused, Txn, missing, put
from plasmacloud.vmc.model.inventory import Inventory

INVITATIONS: Final = store_keys.BACKUP + "invitations/"
DEFAULT_PARALLEL: Final = 4
_TURNS: Final = store_keys.BACKUP + "turns/"
_LEASE_S: Final = 30
_JOINING_S: Final = 15.0
_LARGE_BYTES: Final = 16 << 30
"""For a VM of this size, it pays to wait `_JOINING_S` for a machine that has its data."""


class Invitation(msgspec.Struct, frozen=True, kw_only=True):
    """A run of a job that ``machine`` began at ``began_ns``. ``machines`` are those that offer its destination."""

    job: str
    due_ns: int
    machine: str
    machines: tuple[str, ...]
    place: str = ""
    began_ns: int = 0


def preferred_machines(source: str, holders: Sequence[str], machines: Collection[str]) -> list[str]:
    """Return the machines whose share includes a VM: those with its replicas, or else one that its name selects."""
    return [each for each in holders if each in machines] or [
        sorted(machines)[zlib.crc32(source.encode()) % len(machines)]
    ]


class SharedRun(contextlib.AsyncExitStack):
    """The part of ``machine`` in a run. Leaving it withdraws the invitation. Methods raise `PlasmaError`."""

    def __init__(self, client: Client, run: Invitation, machine: str, parallel: int) -> None:
        super().__init__()
        self._client, self._run, self._machine, self._parallel = client, run, machine, parallel
        self._worth_waiting: set[str] = set()
        self._invited_s: float | None = None

    def order(self, vms: Sequence[Source], inventory: Inventory) -> list[Source]:
        """Return the VMs of its primaries, of its secondaries and, in its own run, the rest. Small ones come first."""
        machines, ranked = {self._run.machine, *self._run.machines}, []
        for source in vms:
            vm = inventory.vms.get(source.below.removeprefix("vms/"))
            copies = inventory.replicas.copies.get(disk := vm.spec.disk if vm and vm.spec else "")
            size_bytes = copies.size_bytes + sum(copies.volumes.values()) if copies else 0
            preferred = preferred_machines(source.below, inventory.disk_hosts.get(disk, ()), machines)
            if self._machine in preferred:
                ranked.append((preferred.index(self._machine), size_bytes, source))
            elif self._machine == self._run.machine:
                ranked.append((len(machines), size_bytes, source))
                if size_bytes >= _LARGE_BYTES:
                    self._worth_waiting.add(source.below)
        return [source for *_, source in sorted(ranked, key=lambda each: each[:2])]

    @contextlib.asynccontextmanager
    async def turn(self, source: str) -> AsyncIterator[None]:
        """Wait until a VM may be backed up. Raises `Busy` if it has a turn already."""
        async with contextlib.AsyncExitStack() as stack:
            with contextlib.suppress(RequestRefused):  # A full store must not prevent backups.
                await self._invite(source)
                await self._queue(source, (await stack.enter_async_context(self._client.lease(_LEASE_S))).id)
            yield

    async def _invite(self, source: str) -> None:
        if self._invited_s is None:
            self._invited_s = time.monotonic()
            if self._machine == self._run.machine and set(self._run.machines) - {self._machine}:
                lease = await self.enter_async_context(self._client.lease(_LEASE_S))
                await self._client.put(
                    INVITATIONS + secrets.token_hex(8), msgspec.json.encode(self._run), lease=lease.id
                )
        if source in self._worth_waiting:
            await asyncio.sleep(self._invited_s + _JOINING_S - time.monotonic())

    async def _queue(self, source: str, lease: int) -> None:
        """Wait for a place among the first. Each turn ahead ends with its backup, or with its machine's lease."""
        queue = f"{_TURNS}{self._run.place.replace('/', '|')}/"
        await self._client.txn(Txn().when(missing(key := queue + source)).then(put(key, self._machine, lease=lease)))
        async with self._client.mirror([queue]) as mirror:
            while (own := mirror.view.get(key)) is not None and own.lease == lease:
                if sum(each.create_revision < own.create_revision for each in mirror.view.values()) < self._parallel:
                    return
                await mirror.changed(mirror.revision, _LEASE_S)
        raise Busy("another backup of this VM is in progress", hint="wait for it to finish")
