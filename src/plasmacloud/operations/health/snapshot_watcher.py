"""Keep a snapshot up to date as the store changes, for the console and `plasma status --watch`."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Final, Self

from msgspec.structs import replace

from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import ClientError
from plasmacloud.operations.health.snapshot import PREFIXES, Snapshot, SnapshotReader, read_last
from plasmacloud.vmc.model.lease_terms import LEASE_TERMS, RENEWED_WITHIN_S, Term, wait_for_renewals, without_unrenewed
from plasmacloud.vmc.service.store_health import StoreHealth, read_store_health

if TYPE_CHECKING:
    from plasmacloud.client import Client, Mirror
    from plasmacloud.vmc.model.inventory import View

_ASK_EVERY_S: Final = 1.0
"""The interval for polling the health of the store's members, which cannot be watched."""
_LOOK_S: Final = 0.2
_TERM_COUNTS_S: Final = 2 * RENEWED_WITHIN_S
"""How long the renewals of a term count after it was last seen to be current. This covers an ordinary election."""


class SnapshotWatcher:
    """A live copy of the store's records. Create it with `follow`."""

    def __init__(self, client: "Client", mirror: "Mirror", now_ns: Callable[[], int] = time.time_ns) -> None:
        self._client = client
        self.mirror = mirror
        self._now_ns = now_ns
        self._reader = SnapshotReader()
        self.store: StoreHealth | None = None
        self._asked_s = 0.0  # loop time of the last health response
        self._lost: dict[str, int] | None = None
        self._checked: frozenset[str] = frozenset()  # the hosts that were lost before the last poll began
        self._looked: tuple[int, object] = (0, None)  # the revision and `polled` of the last snapshot
        self._terms: dict[Term, float] = {}  # those whose renewals count, oldest first, and when each was last current

    @property
    def age_s(self) -> float:
        """Seconds since the store last responded. Without a leader nothing changes, so a health response counts."""
        if self.store is not None and not self.store.leader:
            return min(self.mirror.age_s, asyncio.get_running_loop().time() - self._asked_s)
        return self.mirror.age_s

    @property
    def view(self) -> "View":
        """The watched records, without the hosts' leases that have not been renewed under the current leader."""
        return without_unrenewed(self.mirror.view, next(iter(self._terms), Term()))

    @property
    def term(self) -> Term:
        """The latest term in which the store was seen to have a leader."""
        return next(reversed(self._terms), Term())

    @property
    def polled(self) -> object:
        """A value that changes whenever something other than a record affects the snapshots."""
        return self.store, tuple(self._terms), self._checked

    def note_term(self, term: Term) -> None:
        """Record that the store has a leader in this term."""
        now_s = asyncio.get_running_loop().time()
        recent = {it: at_s for it, at_s in self._terms.items() if now_s < at_s + _TERM_COUNTS_S}
        self._terms = {it: at_s for it, at_s in recent.items() if it.cluster_id == term.cluster_id} | {term: now_s}

    def current(self) -> Snapshot:
        now_ns, view = self._now_ns(), self.view
        self._looked = self.mirror.revision, self.polled
        found = self._reader.read(view, self.store, now_ns, self._lost)
        lost = [host.name for host in found.inventory.hosts.values() if host.lease is None]
        before, since_ns = (self._lost, now_ns) if self._lost is not None else ({}, 0)  # 0: lost before watching began
        self._lost = {name: before.get(name, since_ns) for name in lost}
        members = {member.name for member in self.store.members if member.answers} if self.store else set()
        unchecked = (name for name, at_ns in self._lost.items() if at_ns and name in members - self._checked)
        return replace(found, lost_since_ns=self._lost, unchecked=tuple(unchecked))

    async def changed(self, timeout_s: float) -> bool:
        """Wait for a change since the last `current`. Return False on timeout."""
        revision, polled = self._looked
        loop = asyncio.get_running_loop()
        until_s = loop.time() + timeout_s
        while (left_s := until_s - loop.time()) > 0:
            if await self.mirror.changed(revision, timeout=min(left_s, _LOOK_S)) or self.polled != polled:
                return True
        return False

    async def catch_up(self, timeout_s: float) -> bool:
        """Wait for the store's latest revision, and return whether a record has changed since the last `current`.

        Raises `ClientError` if the store does not answer in time.
        """
        latest = await self._client.get(PREFIXES[0], count_only=True, timeout=timeout_s)
        await self.mirror.reached(latest.header.revision, timeout_s)
        return await self.mirror.changed(self._looked[0], timeout=0)

    async def ask(self) -> Self:
        """Poll the store's health. If no member answers, the last result is kept and `age_s` grows."""
        with contextlib.suppress(ClientError):
            lost = frozenset(self._lost or ())
            self.store = store = await read_store_health(self._client)
            self._checked = lost
            self._asked_s = asyncio.get_running_loop().time()
            if store is None or not store.term:  # etcd
                header = (await self._client.get(LEASE_TERMS, count_only=True, timeout=_ASK_EVERY_S)).header
                self.note_term(Term(header.cluster_id, header.raft_term))
            elif store.leader:
                self.note_term(Term(self.mirror.cluster_id, store.term))
        return self

    async def keep_asking(self) -> None:
        """Poll the store's health until cancelled."""
        while True:
            await asyncio.sleep(_ASK_EVERY_S)
            await self.ask()


@contextlib.asynccontextmanager
async def follow(client: "Client", also: tuple[str, ...] = (), *, polls: bool = True) -> AsyncIterator[SnapshotWatcher]:
    """Watch the store for the duration of the block. Raises `ClientError` if it is unreachable at the start.

    ``also`` are further key prefixes for `SnapshotWatcher.view`. Without ``polls``, the caller has to run
    `SnapshotWatcher.keep_asking`.
    """
    term, _ = await wait_for_renewals(client)
    async with client.mirror(tuple(dict.fromkeys((*PREFIXES, *also)))) as mirror:
        follower = SnapshotWatcher(client, mirror)
        follower.note_term(term)
        await follower.ask()
        asking = [asyncio.create_task(follower.keep_asking())] if polls else []
        try:
            yield follower
        finally:
            await cancel_all(*asking)


async def read_snapshot(client: "Client", store: StoreHealth | None = None) -> Snapshot:
    """Take a single snapshot. Raises `ClientError`.

    This also works without quorum: nothing can have changed since it was lost, so any member's state will do.
    A caller that has just read the ``store``'s health passes it, because a dead member delays each reading.
    """
    store = store or await read_store_health(client)
    if store is not None and store.spare < 0:
        return await read_last(client, store)
    async with follow(client) as follower:
        return follower.current()
