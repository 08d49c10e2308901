"""Answers keepers' requests for grants, and delays the writes that a grant has promised not to make.

A server grants only during an outage of the store and shortly after it. In an ordinary failover it has therefore
promised nothing, and the fence is not delayed. Safety does not depend on this test; see `vmc.model.grants`.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError
from plasmacloud.client.leases import boottime_s
from plasmacloud.client.mirror import Mirror
from plasmacloud.client.ops import Compare
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model.grants import PROMISE_S, GrantReply, GrantRequest, Instance
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, Owner
from plasmacloud.vmc.model.replica_status import find_disk
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.storage.builtin.server.grant_ledger import GrantLedger, Known
from plasmacloud.vmc.storage.builtin.server.isolated_guests import IsolatedGuests
from plasmacloud.vmc.storage.shared.disks.record_view import decoded

_STORE_ANSWERS_S: Final = 0.6
_REPLY_S: Final = 2.0
_RECOVERY_S: Final = 10.0
"""How long grants continue after the store has returned, so that hosts can regain their leases without a pause."""
_MARK_AHEAD_S: Final = 60.0
"""The marker is written well ahead of need, so that a slow disk does not interrupt the grants."""

log = get_logger("pool")


class GrantServer:
    """The grants of the storage server ``name``. Its methods run in its event loop.

    ``marker`` is a file that tells the server's next process of its promises. It is None for a shared directory, which
    never grants, because a standby on another machine could record a fence under the same name.
    """

    def __init__(self, client: Client, name: str, marker: Path | None, isolated: IsolatedGuests | None = None) -> None:
        self._client = client
        self._isolated = isolated
        self._name = name
        self._marker = marker
        self._marked_until_s = _marked_until_s(marker)
        self._ledger = GrantLedger(name, min(self._marked_until_s, boottime_s() + PROMISE_S))
        self._view: Callable[[], Mapping[str, KeyValue]] = dict
        self._started_at = 0
        self._probe: asyncio.Task[None] | None = None
        self._marking: asyncio.Task[None] | None = None
        self._failed_s = -math.inf  # when the store last failed to answer

    def follow(self, mirror: Mirror) -> None:
        """Use the server's watch of the store, which must include the owner and replica records."""
        self._view = lambda: mirror.current
        self._started_at = self._started_at or mirror.revision

    def option_handler(self) -> Callable[[bytes], bytes]:
        """Return a blocking form of `answer` for the threads of the NBD server. It raises `TimeoutError`."""
        loop = asyncio.get_running_loop()
        return lambda request: asyncio.run_coroutine_threadsafe(self.answer(request), loop).result(_REPLY_S)

    async def answer(self, request: bytes) -> bytes:
        """Answer a `GRANT_OPTION` within 1.2 s. A request to shut down isolated guests may take longer."""
        try:
            asked = msgspec.json.decode(request, type=GrantRequest)
        except msgspec.MsgspecError:
            asked = GrantRequest(())
        instances, endings = asked.instances, {}
        if asked.endings and self._isolated is not None and self._marker is not None and await self._store_is_down():
            endings = await self._isolated.serve(asked)
        granted: dict[str, tuple[str, ...]] = {}
        if instances and self._marker is not None and await self._store_is_down() and await self._mark(self._marker):
            view, now_s = self._view(), boottime_s()
            for instance in instances:
                known = _known(view, instance)
                if known and (needed := self._ledger.grant(instance, known, self._started_at, now_s)):
                    granted[instance.vm] = needed
        return msgspec.json.encode(GrantReply(self._name, granted, endings))

    async def before_write(self, key: str, record: object, compares: Iterable[Compare]) -> None:
        """Wait until a record may be written. ``compares`` are the conditions of the write."""
        at_s = 0.0
        if isinstance(record, Export):
            at_s = self._ledger.may_fence_at(key.removeprefix(EXPORTS), record)
        elif isinstance(record, Copies) and record.deleted:
            self._ledger.forget(record.uuid)
        elif isinstance(record, Copies):
            replaces = next(each.operand for each in compares if each.key == key.encode())
            assert isinstance(replaces, int)
            stored = self._view().get(key)
            before = decoded(stored, Copies) if stored is not None and stored.mod_revision == replaces else None
            at_s = self._ledger.propose(record, before, replaces)
        if at_s > boottime_s():
            log.info("waiting for a grant to expire", key=key, wait_s=round(at_s - boottime_s(), 1))
            await asyncio.sleep(at_s - boottime_s())  # The loop's clock never runs ahead of this one.

    async def _store_is_down(self) -> bool:
        """Return whether the store fails to answer, or did so recently. Only a keeper's request probes it."""
        if self._probe is None or self._probe.done():
            self._probe = asyncio.create_task(self._ask_store())
        if boottime_s() >= self._failed_s + _RECOVERY_S:
            await asyncio.wait([self._probe])
        return boottime_s() < self._failed_s + _RECOVERY_S

    async def _ask_store(self) -> None:
        try:
            await self._client.get(OWNERS, count_only=True, timeout=_STORE_ANSWERS_S)
        except ClientError as error:
            if boottime_s() >= self._failed_s + _RECOVERY_S:
                log.warning("the store does not answer; granting hosts time to run their VMs", problem=str(error))
            self._failed_s = boottime_s()

    async def _mark(self, marker: Path) -> bool:
        """Extend the marker file to cover a grant made now, and return whether it does.

        The file needs no sync, because a server assumes unexpired grants after every reboot.
        """
        if self._marked_until_s < boottime_s() + _MARK_AHEAD_S / 2 and (not self._marking or self._marking.done()):
            self._marking = asyncio.create_task(self._write_marker(marker, boottime_s() + _MARK_AHEAD_S))
        if self._marking and self._marked_until_s <= boottime_s() + PROMISE_S + 1.0:
            await asyncio.wait([self._marking], timeout=_STORE_ANSWERS_S)
        return self._marked_until_s > boottime_s() + PROMISE_S + 1.0

    async def _write_marker(self, marker: Path, until_s: float) -> None:
        try:
            await asyncio.to_thread(marker.write_text, f"{boot_id()} {until_s:.3f}\n")
        except OSError as error:
            log.debug("cannot write the marker of grants, so none are given", problem=str(error))
        else:
            self._marked_until_s = until_s


def _marked_until_s(marker: Path | None) -> float:
    """Return when the previous process's grants expire. After a reboot, that is `PROMISE_S` after the boot."""
    if marker is None:
        return 0.0
    try:
        boot, until_s = marker.read_text().split()
        return float(until_s) if boot == boot_id() else PROMISE_S
    except FileNotFoundError:
        return PROMISE_S
    except (OSError, ValueError):
        return boottime_s() + PROMISE_S


def _known(view: Mapping[str, KeyValue], instance: Instance) -> Known | None:
    stored = view.get(COPIES + find_disk(view, instance.vm, instance.uuid))
    owner, copies = decoded(view.get(OWNERS + instance.vm), Owner), decoded(stored, Copies)
    if stored is None or owner is None or copies is None or copies.deleted:
        return None
    return Known(owner, copies, stored.mod_revision)
