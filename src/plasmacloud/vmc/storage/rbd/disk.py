"""One disk in Ceph, as its primary sees it."""

import asyncio
import contextlib
import os
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import finish_all
from plasmacloud.vmc.model.ceph_pools import CephPool
from plasmacloud.vmc.storage.rbd import guest_users
from plasmacloud.vmc.storage.rbd.grants import expiry_of
from plasmacloud.vmc.storage.shared.ceph import fence
from plasmacloud.vmc.storage.shared.ceph.client_ledger import note_client
from plasmacloud.vmc.storage.shared.ceph.disk_record import Change, DiskRecord, Fenced, read_record, update_record
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, CephError
from plasmacloud.vmc.storage.shared.workers import in_thread

_WRITER_TIMEOUT_S: Final = 120
"""Ceph takes about half a minute to replace a frozen OSD."""

T = TypeVar("T")
log = get_logger("pool")


@dataclass(kw_only=True)
class PoolAccess:
    """The part of `RbdPool` that a disk needs."""

    config: CephPool
    ceph: Ceph
    """The shared connection. No fence covers it, so it must not open the image of a disk for writing."""
    server: str
    """The `DiskServer.name` of this server."""
    directory: Path
    changed: Callable[[str], None] = lambda _disk: None
    """Called with a disk whose record has changed."""


class RbdDisk:
    """One term of this server as the primary of the disk ``name``. Methods raise `PlasmaError`."""

    def __init__(self, pool: PoolAccess, name: str) -> None:
        self.name = name
        self.record = DiskRecord()
        """The record as of this server's last access."""
        self.lock = asyncio.Lock()
        """Serializes the operations on the disk's contents. A fence never waits for it."""
        self.needs_takeover = True
        """Whether a new term must begin, because the record or one of this term's writers is in doubt."""
        self._pool = pool
        self._term = f"{pool.server}/{secrets.token_hex(8)}"
        self._granted = (0, "")

    async def take_over(self, is_primary: Callable[[], Awaitable[bool]]) -> None:
        """Begin the term. ``is_primary`` reads the store.

        It is asked between the read and the write, so that a server that was frozen cannot displace its successor.
        """
        ceph = self._pool.ceph
        predecessor = (await in_thread(read_record, ceph, self.name)).primary
        if not await is_primary():
            raise self._replaced()

        def begin(record: DiskRecord) -> DiskRecord:
            if record.primary != predecessor:
                raise self._replaced()
            return fence.replace_primary(record, self._term)

        self.record = await in_thread(update_record, ceph, self.name, begin)
        self.needs_takeover = False

    async def update(self, change: Change) -> DiskRecord:
        """Change the record, or raise `Fenced` if the term has ended. ``change`` may be called repeatedly."""

        def guarded(record: DiskRecord) -> DiskRecord:
            if record.primary != self._term:
                raise self._replaced()
            return change(record)

        try:
            record = await in_thread(update_record, self._pool.ceph, self.name, guarded)
            self.record = max(self.record, record, key=lambda each: each.revision)
        except (Fenced, CephError, asyncio.CancelledError):
            self.needs_takeover = True  # The write may still arrive, unless a new term precedes it.
            raise
        finally:
            self._pool.changed(self.name)
        return record

    @contextlib.contextmanager
    def fenced_after(self, limit_s: float) -> Iterator[None]:
        """End the term if the block takes too long. Only the next term's fence can interrupt a writer's call."""

        def end_term() -> None:
            log.warning("an operation in Ceph has exceeded its time limit; fencing it", disk=self.name, limit_s=limit_s)
            self.needs_takeover = True
            self._pool.changed(self.name)

        timer = asyncio.get_running_loop().call_later(limit_s, end_term)
        try:
            yield
        finally:
            timer.cancel()

    @contextlib.asynccontextmanager
    async def writer(self) -> AsyncIterator[Ceph]:
        """Yield a new connection that may write to the disk's images until the block or the term ends."""
        await self.fence()
        ceph = await in_thread(Ceph, self._pool.config, _WRITER_TIMEOUT_S)
        try:
            await self.update(lambda record: replace(record, writers=(*record.writers, ceph.address)))
            yield ceph
        finally:
            await asyncio.shield(self._release(ceph))

    async def _release(self, ceph: Ceph) -> None:
        await in_thread(ceph.close)
        doubtful = (ceph.address,) if ceph.may_still_write else ()
        with contextlib.suppress(PlasmaError):  # The next term revokes the address.
            await self.update(
                lambda it: replace(it, writers=_without(it.writers, [ceph.address]), revoked=(*it.revoked, *doubtful))
            )
        if doubtful:
            await in_thread(note_client, self._pool.directory, ceph.address, os.getpid())

    async def fence(self) -> None:
        """Return once no revoked client can write, and no guest of a closed generation has a grant."""
        record = self.record
        if record.revoked:
            await fence.fence_revoked(self._pool.ceph, record)
            await self.update(lambda latest: replace(latest, revoked=_without(latest.revoked, record.revoked)))
        if record.promise and not record.open_generation:
            await self.update(await expiry_of(record.promise))

    async def advance(self, generation: int, since_ns: int, *, has_host: bool) -> None:
        """Record a higher generation, fence the others, and create its user.

        The monitors commit a change of users at once, but delay a blocklist entry until a second after their last
        commit. So the fence goes first.
        """
        successor = generation if has_host else 0

        def note(record: DiskRecord) -> DiskRecord:
            assert generation > record.generation
            record = replace(record, generation=generation, since_ns=record.since_ns if record.volumes else since_ns)
            return _with_user(fence.close_generation(record), successor)

        await self.update(note)
        await self.fence()
        await finish_all(self.delete_users(keep=successor), self.grant(successor))

    async def close(self) -> None:
        """Fence the open generation."""
        await self.update(fence.close_generation)
        await self.fence()
        await self.delete_users(keep=0)

    async def open(self, generation: int) -> None:
        """Let the clients of a generation register."""
        await finish_all(self.grant(generation), self.delete_users(keep=generation))

        def admit(record: DiskRecord) -> DiskRecord:
            if record.open_generation or record.is_fencing or record.restoring or generation != record.generation:
                return record
            return replace(record, open_generation=generation, opened_ns=time.time_ns())

        await self.update(admit)

    def user(self, generation: int) -> str:
        return guest_users.user_name(self._pool.config.ceph_pool, self._pool.config.name, self.name, generation)

    def needs_grant(self, generation: int) -> bool:
        """Return whether a generation's user may lack access to one of the volumes."""
        return bool(generation and self.record.volumes) and self._granted != (generation, self._caps())

    async def grant(self, generation: int) -> None:
        """Give a generation's user access to exactly the disk's present volumes."""
        if not self.needs_grant(generation):
            return
        if generation not in self.record.users:
            await self.update(lambda record: _with_user(record, generation))
        caps = self._caps()
        await in_thread(guest_users.grant, self._pool.ceph, self.user(generation), caps)
        self._granted = generation, caps

    async def delete_users(self, *, keep: int) -> None:
        """Delete the users of all generations but one."""
        if ended := _without(self.record.users, [keep]):
            await asyncio.gather(*(in_thread(guest_users.delete_user, self._pool.ceph, self.user(it)) for it in ended))
            if self._granted[0] in ended:
                self._granted = 0, ""
            await self.update(lambda record: replace(record, users=_without(record.users, ended)))

    def _caps(self) -> str:
        return guest_users.osd_caps(self._pool.config.ceph_pool, self.record.volumes.values())

    def _replaced(self) -> Fenced:
        return Fenced(f"another server has taken over the disk {self.name}", hint="try again")


def _with_user(record: DiskRecord, generation: int) -> DiskRecord:
    return replace(record, users=tuple(sorted({*record.users, generation} - {0})))


def _without(items: tuple[T, ...], removed: Collection[T]) -> tuple[T, ...]:
    return tuple(item for item in items if item not in removed)
