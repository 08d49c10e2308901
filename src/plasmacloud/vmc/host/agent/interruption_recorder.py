"""Records the host's gaps between leases, and the pauses of its guests, once the store is available again."""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Client, Txn, mod_revision, put
from plasmacloud.client.leases import boottime_s
from plasmacloud.control.permissions import unless_denied
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.model.interruptions import INTERRUPTIONS, Interruption, InterruptionLog
from plasmacloud.vmc.model.lease_terms import RENEWED_WITHIN_S, wait_for_renewals
from plasmacloud.vmc.model.records import ALIVE, HostLease, decode_record

_SHORTEST_PAUSE_S: Final = 1.0
_STEADY_S: Final = 5.0
"""A guest whose disk fails is resumed repeatedly, so its pause is over only once it has run for this long."""
_RECENT_S: Final = 60.0
"""Any lease becomes the oldest in time, so only a recent one that is the oldest proves an outage of the cluster."""


class PauseTracker:
    """Measures the pauses that failures cause. A guest that never resumes belongs to a failover instead. No I/O."""

    def __init__(self) -> None:
        self.began_s: dict[tuple[str, int], float] = {}
        self._resumed_s: dict[tuple[str, int], float] = {}

    def observe(self, guests: Sequence[GuestView], now_s: float) -> list[tuple[float, float]]:
        """Return the beginning and the end of each pause that is over. Pauses that end together are held together."""
        live = {(it.uuid, it.generation): it for it in guests if it.state is not GuestState.ENDED}
        for key, guest in live.items():
            if guest.interrupted_s:
                self.began_s.setdefault(key, guest.interrupted_s)
                self._resumed_s.pop(key, None)
            elif key in self.began_s:
                self._resumed_s.setdefault(key, now_s)
        self.began_s = {key: at_s for key, at_s in self.began_s.items() if key in live}
        self._resumed_s = {key: at_s for key, at_s in self._resumed_s.items() if key in live}
        if any(now_s < at_s + _STEADY_S for at_s in self._resumed_s.values()):
            return []
        pauses = [(self.began_s.pop(key), at_s) for key, at_s in self._resumed_s.items()]
        self._resumed_s.clear()
        return [(began_s, ended_s) for began_s, ended_s in pauses if ended_s - began_s >= _SHORTEST_PAUSE_S]


class InterruptionRecorder:
    """Two of the agent's tasks. `watch_guests` never waits for the store."""

    def __init__(self, client: Client, host: str, keeper: KeeperClient) -> None:
        self._client, self._host, self._keeper = client, host, keeper
        self._pauses: deque[Interruption] = deque(maxlen=10)
        self._lease_revision = self._epoch = 0
        self._changed = asyncio.Event()

    async def watch_guests(self) -> None:
        tracker, after_revision = PauseTracker(), 0
        while not self._keeper.gone.is_set():
            view, now_s = self._keeper.view, boottime_s()
            after_revision = after_revision if tracker.began_s else self._lease_revision
            if pauses := tracker.observe(view.guests, now_s):
                took_ns = int(max(ended_s - began_s for began_s, ended_s in pauses) * 1e9)
                ended_ns = time.time_ns() - int((now_s - max(ended_s for _, ended_s in pauses)) * 1e9)
                pause = Interruption(took_ns=took_ns, ended_ns=ended_ns, after_revision=after_revision, revision=0)
                self._pauses.append(replace(pause, guests=len(pauses)))
            self._changed.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1.0 if tracker.began_s else None):
                    await self._keeper.wait_for_new_view(view)

    async def publish(self) -> None:
        """Write what is new, or else wait for a change. Raises `ClientError`."""
        self._changed.clear()
        view = self._keeper.view
        if not view.may_run or (view.epoch == self._epoch and not self._pauses):
            await self._changed.wait()
            return
        pauses, is_done = list(self._pauses), True
        with unless_denied():
            is_done = await self._write(pauses, boottime_s() < max(view.since_s, view.regained_s) + _RECENT_S)
        if is_done:
            self._epoch = view.epoch
            for _ in pauses:
                self._pauses.popleft()

    async def _write(self, pauses: list[Interruption], is_lease_recent: bool) -> bool:
        client, key, log = self._client, INTERRUPTIONS + self._host, InterruptionLog()
        if (own := (answer := await client.get(ALIVE + self._host)).first) is None:
            return False
        if (stored := (await client.get(key)).first) is not None:
            with contextlib.suppress(msgspec.MsgspecError):
                log = msgspec.json.decode(stored.value, type=InterruptionLog)
        lease, revision = decode_record(own.value, HostLease), answer.header.revision
        before = log.lease_revision or own.mod_revision - 1
        if lease.gap is not None and own.mod_revision != log.lease_revision:
            is_first = is_lease_recent and await self._is_oldest_lease(own.mod_revision)
            gap = Interruption(
                took_ns=lease.gap.took_ns, ended_ns=lease.since_ns, after_revision=before, revision=revision
            )
            log = log.with_entry(replace(gap, kind=lease.gap.kind, first_revision=own.mod_revision * is_first))
        for pause in pauses:
            log = log.with_entry(replace(pause, after_revision=pause.after_revision or before, revision=revision))
        write = put(key, msgspec.json.encode(replace(log, lease_revision=own.mod_revision)))
        self._lease_revision = own.mod_revision
        unchanged = mod_revision(key) == (stored.mod_revision if stored else 0)
        return (await client.txn(Txn().when(unchanged).then(write))).succeeded

    async def _is_oldest_lease(self, revision: int) -> bool:
        """Return whether no other host is still renewing a lease that it held before this revision."""
        await asyncio.sleep(RENEWED_WITHIN_S)  # A store that was frozen keeps its term, and the abandoned leases.
        _, unrenewed = await wait_for_renewals(self._client)
        leases = await self._client.get(ALIVE, prefix=True, keys_only=True)
        return all(kv.mod_revision >= revision or kv.key.decode().removeprefix(ALIVE) in unrenewed for kv in leases)
