"""Reads the VM controller's records from the store, where they are JSON documents under one prefix.

Only the fields that the checks use are declared. The lab does not share the controller's types, so a change of the
record format is detected here.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

import msgspec

from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client
from plasmacloud.client.types import EventKind
from plasmacloud.lab.engine.change_signal import ChangeSignal, observer_started
from plasmacloud.verify.files import encode_lines

PREFIX = "/plasmacloud/vmc/v1/"

NOTHING = msgspec.Raw(b"null")

T = TypeVar("T")


class Change(msgspec.Struct, frozen=True):
    """One version of a key. ``value`` is null for a deletion, and ``at_ns`` is when the lab received the change."""

    at_ns: int
    revision: int
    key: str
    value: msgspec.Raw = NOTHING

    @property
    def deleted(self) -> bool:
        return bytes(self.value) == b"null"

    def of(self, kind: str) -> str | None:
        """Return the rest of the key if it is of this kind, such as ``owners``; otherwise None."""
        prefix = f"{PREFIX}{kind}/"
        return self.key.removeprefix(prefix) if self.key.startswith(prefix) else None

    def read(self, kind: type[T]) -> T:
        """Decode the value. Raises `msgspec.MsgspecError` if it does not match ``kind``."""
        return msgspec.json.decode(self.value, type=kind)


class HostAlive(msgspec.Struct, frozen=True):
    """The record ``alive/HOST``, which exists while the host holds its lease."""

    incarnation: str


class HostSeen(msgspec.Struct, frozen=True):
    """The record ``hosts/HOST``."""

    accelerator: str
    qemu: str


class DepartureSeen(msgspec.Struct, frozen=True):
    """The record ``departures/VM``. ``elapsed_ms`` is QEMU's time for the copy of the memory."""

    generation: int = 0
    elapsed_ms: int = 0


class OwnerSeen(msgspec.Struct, frozen=True):
    """The record ``owners/VM``: the host and generation that may run the VM."""

    uuid: str
    generation: int
    phase: str
    host: str = ""
    reason: str = ""
    next_host: str = ""


class ExportSeen(msgspec.Struct, frozen=True):
    """The record ``exports/VM``: the VM's current NBD export and the closed older ones."""

    generation: int
    name: str
    address: str = ""
    closed: tuple[str, ...] = ()
    problem: str = ""


class CopiesSeen(msgspec.Struct, frozen=True):
    """The record ``copies/DISK``: the servers of a disk's primary and secondary replicas."""

    vm: str
    server: str
    replica: str = ""
    in_sync: bool = False
    others: tuple[str, ...] = ()
    newcomer: str = ""
    volumes: dict[str, int] = {}


class ServerSeen(msgspec.Struct, frozen=True):
    """The record ``servers/POOL/NAME`` of a storage server."""

    host: str = ""
    full: bool = False
    problem: str = ""


class ReportSeen(msgspec.Struct, frozen=True):
    """The record ``reports/VM``: the VM's state as its host reports it."""

    generation: int
    host: str
    state: str
    status: str = ""


class MoveSeen(msgspec.Struct, frozen=True):
    """The record ``moves/VM/GENERATION``. Times are wall-clock nanoseconds, or 0 if the step has not happened."""

    generation: int
    cause: str
    from_host: str = ""
    to_host: str = ""
    proof: str = ""
    closed: tuple[str, ...] = ()
    controller: str = ""
    detected_ns: int = 0
    committed_ns: int = 0
    fenced_ns: int = 0
    stopped_ns: int = 0
    started_ns: int = 0
    running_ns: int = 0


class StoreWatch:
    """Watches all records, caches the newest version of each, and appends every change to an evidence file.

    Keys that do not contain ``only`` are ignored.
    """

    def __init__(self, client: Client, file: Path, *, only: str = "") -> None:
        self._only = only
        self._client = client
        self._file = file
        self._newest: dict[str, Change] = {}
        self._changes = ChangeSignal()
        self._task: asyncio.Task[None] | None = None

    async def start(self, *, timeout: float) -> None:
        """Read the current records, and follow their changes from then on. Raises `ClientError`."""
        current, now_ns = await self._client.get(PREFIX, prefix=True, timeout=timeout), time.monotonic_ns()
        records = sorted(current, key=lambda kv: kv.mod_revision)
        self._take(
            Change(now_ns, kv.mod_revision, kv.key.decode(errors="replace"), msgspec.Raw(kv.value)) for kv in records
        )
        self._task = asyncio.create_task(self._follow(current.header.revision + 1))
        self._task.add_done_callback(lambda _: self._changes.notify())

    async def stop(self) -> None:
        if self._task is not None:
            await cancel_all(self._task)

    async def until(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until ``condition`` holds, evaluating it after every change. Returns False on timeout."""
        return await self._changes.until(lambda: observer_started(self._task) and condition(), timeout=timeout)

    def newest(self, kind: str, name: str, record: type[T]) -> T | None:
        """Return the newest version of a record, or None if it does not exist."""
        change = self._newest.get(f"{PREFIX}{kind}/{name}")
        return None if change is None else change.read(record)

    def names(self, kind: str) -> list[str]:
        """Return the names of the existing records of one kind."""
        return [name for change in self._newest.values() if (name := change.of(kind)) is not None]

    async def _follow(self, revision: int) -> None:
        async for batch in self._client.watch(PREFIX, prefix=True, start_revision=revision):
            now_ns = time.monotonic_ns()
            self._take(
                Change(
                    now_ns,
                    event.kv.mod_revision,
                    event.kv.key.decode(errors="replace"),
                    msgspec.Raw(event.kv.value) if event.kind is EventKind.PUT else NOTHING,
                )
                for event in batch.events
            )

    def _take(self, changes: Iterable[Change]) -> None:
        found = [change for change in changes if self._only in change.key]
        for change in found:
            if change.deleted:
                self._newest.pop(change.key, None)
            else:
                self._newest[change.key] = change
        with self._file.open("ab") as file:
            file.write(encode_lines(found))
        self._changes.notify()
