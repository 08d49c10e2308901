"""The VM plane's records, as any client of the store finds them: JSON under one prefix.

Only the fields that are judged. The lab has no other knowledge of the VM plane, so a change of its format shows here.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

import msgspec

from plasmacloud.client import Client
from plasmacloud.client.types import EventKind
from plasmacloud.lab.engine.change_signal import Changes, going_on
from plasmacloud.verify.files import encode_lines

PREFIX = "/plasmacloud/vmc/v1/"

NOTHING = msgspec.Raw(b"null")

T = TypeVar("T")


class Change(msgspec.Struct, frozen=True):
    """One key as a revision left it; ``value`` null: it was deleted. ``at_ns``: when the lab was told."""

    at_ns: int
    revision: int
    key: str
    value: msgspec.Raw = NOTHING

    @property
    def deleted(self) -> bool:
        """Whether there is no such key any more."""
        return bytes(self.value) == b"null"

    def of(self, kind: str) -> str | None:
        """The rest of the key if it is of this kind, such as ``owners``."""
        prefix = f"{PREFIX}{kind}/"
        return self.key.removeprefix(prefix) if self.key.startswith(prefix) else None

    def read(self, kind: type[T]) -> T:
        """The record. Raises `msgspec.MsgspecError` when it is none of this kind."""
        return msgspec.json.decode(self.value, type=kind)


class HostAlive(msgspec.Struct, frozen=True):
    """``alive/HOST``."""

    incarnation: str


class OwnerSeen(msgspec.Struct, frozen=True):
    """``owners/VM``."""

    uuid: str
    generation: int
    phase: str
    host: str = ""
    reason: str = ""
    next_host: str = ""


class ExportSeen(msgspec.Struct, frozen=True):
    """``exports/VM``."""

    generation: int
    name: str
    address: str = ""
    closed: tuple[str, ...] = ()
    problem: str = ""


class CopiesSeen(msgspec.Struct, frozen=True):
    """``copies/DISK``."""

    vm: str
    server: str
    replica: str = ""
    in_sync: bool = False


class ServerSeen(msgspec.Struct, frozen=True):
    """``servers/POOL/NAME``."""

    host: str = ""


class ReportSeen(msgspec.Struct, frozen=True):
    """``reports/VM``."""

    generation: int
    host: str
    state: str
    status: str = ""


class MoveSeen(msgspec.Struct, frozen=True):
    """``moves/VM/GENERATION``. Times are wall-clock nanoseconds; 0: it has not happened."""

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
    """Follows all records, keeps the newest, and appends every change to a file of the evidence."""

    def __init__(self, client: Client, file: Path) -> None:
        self._client = client
        self._file = file
        self._newest: dict[str, Change] = {}
        self._changes = Changes()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to follow."""
        self._file.touch()
        self._task = asyncio.create_task(self._follow())
        self._task.add_done_callback(lambda _: self._changes.tell())

    async def stop(self) -> None:
        """Follow no more."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def until(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until it holds; evaluated after every change. Returns whether it did within ``timeout`` seconds."""
        return await self._changes.until(lambda: going_on(self._task) and condition(), timeout=timeout)

    def newest(self, kind: str, name: str, record: type[T]) -> T | None:
        """The newest record; None when there is none."""
        change = self._newest.get(f"{PREFIX}{kind}/{name}")
        return None if change is None else change.read(record)

    def names(self, kind: str) -> list[str]:
        """Of which there are records."""
        return [name for change in self._newest.values() if (name := change.of(kind)) is not None]

    async def _follow(self) -> None:
        async for batch in self._client.watch(PREFIX, prefix=True, start_revision=1):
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
        found = list(changes)
        for change in found:
            if change.deleted:
                self._newest.pop(change.key, None)
            else:
                self._newest[change.key] = change
        with self._file.open("ab") as file:
            file.write(encode_lines(found))
        self._changes.tell()
