"""Move a VM's tracked connections to the target of its live migration.

A load balancer's choice of member, and a security group's permission for replies, exist only in the connection
tracking of the VM's host. The source therefore sends the port's entries through the store, one batch at a time, and the
target deletes each batch once it has installed it. The last batch follows the switchover.

The migration never waits for this. Instead, `acls` drops the packets of connections that the target does not know yet,
until the source withdraws its `MOVING` record. They are retransmitted, whereas an untranslated one would cause a reset.
If the handover fails, the record expires, and the rules for moved VMs let the direct TCP connections continue.
Translated connections have no such fallback. They go first, and only they may prolong the handover.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, KeyValue, Mirror, Txn, delete, mod_revision
from plasmacloud.common.network_model import nics
from plasmacloud.common.network_model.records import CONNECTIONS, MOVING, OWNERS, VmSummary
from plasmacloud.control.duties import TTL_S
from plasmacloud.prismnet.conntrack import Tracked, open_connections
from plasmacloud.prismnet.port_zones import PortZones

_BATCH: Final = 1000
_TURN_S: Final = 0.2
_POLL_S: Final = 0.02
_FINISH_S: Final = 5.0
"""How long the handover may continue after the switchover, or after the last batch with translated connections."""

log = get_logger("network")


class _Migration(NamedTuple):
    key: str
    interface: str
    target: str
    generation: int


def _migration_from(host: str, key: str, view: Mapping[str, KeyValue]) -> _Migration | None:
    """Return the migration that an owner record describes, if it takes a VM on an OVN network off this host."""
    owner = _owner(key, view)
    if owner is None or (owner.host, owner.phase) != (host, "migrating") or not nics.is_on_ovn(owner.segment):
        return None
    return _Migration(key, nics.vm_interface(owner.uuid), owner.next_host, owner.next_generation)


def _owner(key: str, view: Mapping[str, KeyValue]) -> VmSummary | None:
    with contextlib.suppress(KeyError, msgspec.MsgspecError, UnicodeError):
        return msgspec.json.decode(view[key].value, type=VmSummary)
    return None


def _by_urgency(connections: set[Tracked]) -> list[Tracked]:
    return sorted(connections, key=lambda each: not each.is_translated)


class Handover:
    """Both sides of the handovers of one host. Its methods run until cancelled; after an error, call them again."""

    def __init__(self, client: Client, host: str, zones: PortZones) -> None:
        self._client = client
        self._host = host
        self._zones = zones

    async def send(self) -> None:
        """Send the connections of each VM that migrates away."""
        senders: dict[_Migration, asyncio.Task[None]] = {}
        async with self._client.mirror([OWNERS]) as owners, asyncio.TaskGroup() as tasks:
            while True:
                revision, view = owners.revision, owners.view
                keys = (key for key, kv in view.items() if b"migrating" in kv.value)
                senders = {
                    each: senders.get(each) or tasks.create_task(self._send_until_ended(each, owners))
                    for key in keys
                    if (each := _migration_from(self._host, key, view))
                }
                await owners.changed(revision)

    async def _send_until_ended(self, migration: _Migration, owners: Mirror) -> None:
        def is_under_way() -> bool:
            return _migration_from(self._host, migration.key, owners.view) == migration

        while is_under_way():
            try:
                async with self._client.lease(failure_timeout_s(TTL_S)) as lease:
                    await lease.during(self._send(migration, owners, is_under_way, lease.id))
            except (PlasmaError, TimeoutError) as error:
                vm = migration.key.removeprefix(OWNERS)
                log.warning("cannot hand over tracked connections", vm=vm, problem=str(error) or "no answer")
            await asyncio.sleep(_TURN_S)

    async def _send(self, migration: _Migration, owners: Mirror, is_under_way: Callable[[], bool], lease: int) -> None:
        mailbox = f"{CONNECTIONS}{migration.target}/{migration.interface}"
        sent, seen, unsent = set[Tracked](), set[Tracked](), list[Tracked]()

        async def post() -> bool:
            """Send the next batch if the target has taken the last one. Return whether it has taken everything."""
            if (await self._client.get(mailbox, count_only=True)).count:
                return False
            if batch := unsent[:_BATCH]:
                await self._client.put(mailbox, msgspec.json.encode(batch), lease=lease)
                del unsent[:_BATCH]
                sent.update(batch)
            return not batch

        await self._client.put(f"{MOVING}{migration.interface}/{self._host}", b"", lease=lease)
        due_s = 0.0
        while is_under_way():
            revision, began_s = owners.revision, time.monotonic()
            if began_s >= due_s:
                now = open_connections(await self._zones.read(migration.interface))
                sent &= now
                # Most short connections end before they would be copied.
                unsent, seen = _by_urgency((now & seen) - sent), now
                due_s = time.monotonic() + max(_TURN_S, 4 * (time.monotonic() - began_s))
            is_idle = not unsent or await post()
            await owners.changed(revision, max(0.0, due_s - time.monotonic()) if is_idle else _POLL_S)
        if (owner := _owner(migration.key, owners.view)) is None or owner.host != migration.target:
            return
        # OVN empties the zone when it releases the port, which may already have happened.
        unsent = _by_urgency((open_connections(await self._zones.read(migration.interface)) or seen) - sent)
        async with asyncio.timeout(_FINISH_S) as deadline:
            first = unsent[:1]
            while not await post():
                if first != unsent[:1] and first[0].is_translated:
                    first = unsent[:1]
                    deadline.reschedule(asyncio.get_running_loop().time() + _FINISH_S)
                await asyncio.sleep(_POLL_S)
        log.info("handed over tracked connections", vm=migration.key.removeprefix(OWNERS), connections=len(sent))

    async def receive(self) -> None:
        """Install the batches that are addressed to this host, as soon as OVN has bound their ports."""
        async with self._client.mirror([prefix := f"{CONNECTIONS}{self._host}/"]) as mailboxes:
            taken: dict[str, int] = {}
            while True:
                revision, view = mailboxes.revision, mailboxes.view
                taken = {key: at for key, at in taken.items() if key in view}
                # In random order, so that a batch that always fails does not keep the others from being installed.
                for key, kv in random.sample([*view.items()], len(view)):
                    if taken.get(key) == kv.mod_revision:
                        continue
                    batch = msgspec.json.decode(kv.value, type=list[Tracked])
                    if await self._zones.install(key.removeprefix(prefix), batch):
                        await self._client.txn(Txn().when(mod_revision(key) == kv.mod_revision).then(delete(key)))
                        taken[key] = kv.mod_revision
                await mailboxes.changed(revision, 2 * _POLL_S if view else None)
