"""Separates the record changes that affect one server's snapshots from those that concern only other servers."""

import asyncio
from collections.abc import Callable, Iterable, Mapping

from plasmacloud.base.waiting import wait_for_event
from plasmacloud.client import KeyValue
from plasmacloud.vmc.model.records import COPIES, SERVERS, VMS, VmSpec
from plasmacloud.vmc.model.snapshots import decode_snapshots
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.shared.disks.record_view import decoded


class ChangeFilter:
    """Notes which changes of ``view`` concern ``server``. The caller resets ``has_changed`` and ``is_urgent``."""

    def __init__(self, server: str, view: Mapping[str, KeyValue], has_replica: Callable[[str], bool]) -> None:
        self.has_changed = self.is_urgent = True
        self.wants_all = True
        """Whether any change makes a pass due, because the server has unfinished work."""
        self._became_due = asyncio.Event()
        self._server, self._view, self._has_replica = server, view, has_replica
        self._own: set[str] = set()  # the keys whose last version concerned the server

    def __call__(self, keys: Iterable[str]) -> None:
        self.has_changed = True
        for key in keys:
            was_own, is_own = key in self._own, key in self._view and self._concerns(key, self._view[key])
            (self._own.add if is_own else self._own.discard)(key)
            # Of a server's record, only its existence matters.
            self.is_urgent |= was_own != is_own or (is_own and not key.startswith(SERVERS))
        if self.is_due():
            self._became_due.set()

    def is_due(self) -> bool:
        return self.is_urgent or (self.has_changed and self.wants_all)

    async def wait(self, timeout_s: float) -> None:
        self._became_due.clear()
        if not self.is_due():
            await wait_for_event(self._became_due, timeout_s)

    def _concerns(self, key: str, stored: KeyValue) -> bool:
        if key.startswith(SERVERS):
            return True
        if key.startswith(VMS):
            spec = decoded(stored, VmSpec)
            return spec is None or spec.deleted or COPIES + spec.disk in self._own or self._has_replica(spec.disk)
        if key.startswith(COPIES):
            copies = decoded(stored, Copies)
            return copies is None or self._server in (*copies.complete, copies.joining, *copies.holders)
        return any(
            self._server in (it.taker, *it.servers)
            or COPIES + it.disk in self._own
            or not any(f"{SERVERS}{it.pool}/{name}" in self._view for name in (it.taker, *it.servers))
            for it in decode_snapshots([stored])
        )
