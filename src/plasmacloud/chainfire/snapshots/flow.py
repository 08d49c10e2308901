"""Snapshot transfers between members: creating and sending a snapshot, or receiving and installing one.

The protocol is in `transfer`, which is pure; this module provides its files, frames and time. One snapshot file serves
all members that need one, and is re-created when the log no longer continues from it. Snapshots are created, verified
and prepared on worker threads. A sender deletes its file after it has been unused for a while, and a receiver during
the start that installs it.

A member installs a snapshot by restarting in-process: it closes everything, replaces the state with the snapshot, and
opens again as after a crash. So state is only ever loaded at startup, and the only member that pauses is one that was
too far behind to be useful.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud.base.errors import PlasmaError, StorageError, reported_as
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.units import format_size
from plasmacloud.base.waiting import backoff_s
from plasmacloud.chainfire.snapshots.frames import Abort, Done, Frame, Offer, decode_frame, encode_frame
from plasmacloud.chainfire.snapshots.transfer import Receiver, Sender, TransferConfig, TransferState
from plasmacloud.raft_storage.disk import Disk, DiskFile
from plasmacloud.raft_storage.incoming_snapshot import COMPLETE, IncomingFile
from plasmacloud.raft_storage.install import prepare_state
from plasmacloud.raft_storage.record_store import RecordStores
from plasmacloud.raft_storage.snapshot import DamagedSnapshot, SnapshotInfo
from plasmacloud.raft_storage.wal_format import Identity

_OUTGOING = "outgoing.snapshot"
_RETRY_S = 2.0
_MAX_RETRY_S = 10.0
CLIENT_PREFIX = "client-"
"""The name prefix of directories for snapshots that are being sent to clients."""

_LEFTOVER_PREFIXES = (CLIENT_PREFIX, _OUTGOING, COMPLETE)
"""The name prefixes of files left over from an earlier run: sent, installed, or being streamed to a client."""

log = get_logger("snapshot")


class Received(msgspec.Struct, frozen=True):
    """A verified snapshot, prepared beside the current state. The member must restart to install it."""

    path: Path
    info: SnapshotInfo


class SnapshotFlow:
    """A member's snapshot transfers. Call `tick` on the event loop every few milliseconds."""

    def __init__(
        self,
        data_dir: Path,
        directory: Path,
        identity: Identity,
        *,
        make: Callable[[Path], Awaitable[SnapshotInfo]],
        applied: Callable[[], int],
        continues: Callable[[int], bool],
        send: Callable[[int, bytes], bool],
        report: Callable[[int, bool], None],
        has_space: Callable[[], bool],
        on_received: Callable[[Received], None],
        on_fatal: Callable[[Exception], None],
        name_of: Callable[[int], str],
        disk: Disk,
        stores: RecordStores,
        config: TransferConfig | None = None,
    ) -> None:
        """Set up the transfers, with their files in ``directory``.

        ``make(path)`` writes a snapshot of the current state. ``applied()`` returns the applied index.
        ``continues(index)`` returns whether the log continues after that index. ``send(member, frame)`` returns False
        if the frame cannot be sent now. ``report(member, success)`` informs Raft. ``has_space()`` returns whether this
        member can accept a snapshot. ``on_fatal(error)`` reports an internal error, after which no transfer would work.
        """
        self._directory = directory
        self._disk = disk
        self._stores = stores
        self._incoming = IncomingFile.open(self._directory, disk=disk)
        for name in disk.list_directory(self._directory):
            if name.startswith(_LEFTOVER_PREFIXES):
                with contextlib.suppress(OSError):
                    disk.remove_tree(self._directory / name)
        self._data_dir = data_dir
        self._identity = identity
        self._make = make
        self._applied = applied
        self._continues = continues
        self._send = send
        self._report = report
        self._has_space = has_space
        self._on_received = on_received
        self._on_fatal = on_fatal
        self._name_of = name_of
        self._config = config or TransferConfig()
        self._loop = asyncio.get_running_loop()
        self._senders: dict[int, Sender] = {}
        self._wanting: set[int] = set()  # members for which a snapshot is being made
        self._making: asyncio.Task[None] | None = None
        self._outgoing: SnapshotInfo | None = None
        self._file: DiskFile | None = None
        self._kept_until = 0.0  # keep the log until then for a member that just received the snapshot
        self._failures: dict[int, int] = {}  # consecutive failed deliveries, by member
        self._used_at = 0.0  # when it was last made, offered or sent
        self._receiver = Receiver(self._incoming, self._config)
        self._finishing: asyncio.Task[None] | None = None
        self._arrived: tuple[Path, SnapshotInfo] | None = None  # complete and checked, but not prepared yet

    # Sending

    @property
    def floor(self) -> int | None:
        """The index after which the log must be kept for members that receive a snapshot, or None.

        The log is kept a while longer after delivery, because the receiver first installs the snapshot and restarts,
        and would need another one if the log had been truncated by then.
        """
        wanted = self._senders or self._loop.time() < self._kept_until
        return self._outgoing.index if self._outgoing is not None and wanted else None

    def percent(self) -> Mapping[int, int]:
        """Return the progress of each outgoing transfer, by member ID."""
        return {member: sender.percent for member, sender in self._senders.items()}

    def request(self, member: int, least_index: int = 0) -> None:
        """Send a snapshot to a member that the log cannot catch up, or that asked for one.

        The snapshot's index must be at least ``least_index``.
        """
        if member in self._senders or member in self._wanting:
            return
        outgoing = self._outgoing
        if outgoing is not None and outgoing.index >= least_index and self._continues(outgoing.index):
            self._offer(member)
            return
        self._wanting.add(member)
        if self._making is None:
            self._making = self._begin(self._make_one())

    async def _make_one(self) -> None:
        try:
            # The log no longer continues from the old snapshot, so its current receivers need the new one too.
            self._wanting.update(self._senders)
            self._close_outgoing("a newer snapshot is needed")
            started = self._loop.time()
            info = await self._make(self._directory / _OUTGOING)
            log.info(
                "snapshot created",
                index=info.index,
                records=info.records,
                size=format_size(info.size_bytes),
                took_ms=round((self._loop.time() - started) * 1000),
            )
            self._outgoing = info
            self._file = self._disk.open(self._directory / _OUTGOING)
            for member in sorted(self._wanting):
                self._offer(member)
        except (StorageError, OSError) as error:
            log.warning("cannot create a snapshot", error=str(error))
            await asyncio.sleep(_RETRY_S)  # Raft asks again as soon as the failure is reported
            for member in sorted(self._wanting):
                self._report(member, False)
        finally:
            self._wanting.clear()
            self._making = None

    async def _remove_outgoing(self) -> None:
        """Delete the unused outgoing snapshot. A member that needs one meanwhile gets a new one."""
        self._close_outgoing("the snapshot is being deleted")
        try:
            await self._loop.run_in_executor(None, self._disk.remove, self._directory / _OUTGOING)
        except OSError as error:
            log.warning("cannot delete an unused snapshot", reason=str(error))
        finally:
            self._making = None
        if self._wanting:
            self._making = self._begin(self._make_one())

    def _offer(self, member: int) -> None:
        info = self._outgoing
        assert info is not None
        offer = Offer(info.size_bytes, info.sha256, info.index, info.term)
        self._senders[member] = Sender(offer, self._read, self._loop.time(), self._config)
        log.info("offering a snapshot", to=self._name_of(member), index=info.index, size=format_size(info.size_bytes))
        self._poll(member)

    def _read(self, offset: int, size: int) -> bytes:
        assert self._file is not None
        with reported_as(StorageError, "cannot read the snapshot"):
            return self._file.pread(size, offset)

    def _poll(self, member: int) -> None:
        sender = self._senders[member]
        sender.poll(self._loop.time(), lambda frame: self._send(member, encode_frame(frame)))
        if not sender.over:
            return
        del self._senders[member]
        done = sender.state is TransferState.DONE
        if done:
            self._failures.pop(member, None)
            self._kept_until = self._loop.time() + self._config.silence_s
            log.info("snapshot delivered", to=self._name_of(member))
            self._report(member, True)
            return
        log.warning("snapshot not delivered", to=self._name_of(member), reason=sender.reason)
        failures = self._failures[member] = self._failures.get(member, 0) + 1
        # Back off: Raft asks again as soon as the failure is reported, even if the receiver's disk stays full.
        self._loop.call_later(backoff_s(failures - 1, _RETRY_S, _MAX_RETRY_S), self._report, member, False)

    def stop_sending(self, why: str) -> None:
        """Abort all outgoing transfers, for example after losing leadership; the next leader offers its own."""
        for member, sender in self._senders.items():
            self._send(member, encode_frame(sender.abort(why)))
        self._senders.clear()

    def _close_outgoing(self, why: str) -> None:
        self.stop_sending(why)
        self._outgoing = None
        if self._file is not None:
            self._file.close()
            self._file = None

    # Sending and receiving

    def _begin(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: "asyncio.Task[None]") -> None:
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._on_fatal(error)

    def on_frame(self, member: int, data: bytes) -> None:
        """Handle a transfer frame. Raises `BadFrame`, which closes the connection."""
        frame = decode_frame(data)
        now = self._loop.time()
        if member in self._senders:
            self._senders[member].on_frame(frame, now)
            if not isinstance(frame, Offer):
                self._poll(member)
                return
        if isinstance(frame, Offer) and not self._has_space():
            self._send(member, encode_frame(Abort(frame.transfer, "the disk of the receiver is full")))
            return
        if isinstance(frame, Offer) and frame.index <= self._applied():
            # Already here: an earlier run installed it and its DONE may be lost, or the log has overtaken it.
            self._send(member, encode_frame(Done(frame.transfer)))
            return
        try:
            answers = self._receiver.on_frame(member, frame, now)
        except StorageError as error:
            log.error("cannot receive a snapshot", error=str(error))
            return
        self._answer(answers)

    def connected(self, member: int) -> None:
        """Resume a transfer after a new connection to the member."""
        if member in self._senders:
            self._senders[member].connected(self._loop.time())
            self._poll(member)

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is being sent, which `tick` paces."""
        return bool(self._senders)

    def tick(self) -> None:
        """Handle timeouts, rate limits and the removal of an unused snapshot."""
        now = self._loop.time()
        if self._senders or self._making is not None:
            self._used_at = now
        elif self._outgoing is not None and now - self._used_at > self._config.silence_s:
            self._making = self._begin(self._remove_outgoing())
        for member, sender in list(self._senders.items()):
            if now >= sender.wake_at(now):
                self._poll(member)
        if now >= self._receiver.wake_at():
            self._answer(self._receiver.poll(now))

    async def close(self) -> None:
        """Stop all transfers. Received data is kept for the next start."""
        for task in (self._making, self._finishing):
            if task is not None:
                await cancel_all(task)
        self._close_outgoing("the member is stopping")
        self._incoming.close()

    # Receiving

    def _answer(self, frames: list[Frame]) -> None:
        for frame in frames:
            self._send(self._receiver.sender, encode_frame(frame))
        if self._receiver.state is TransferState.VERIFYING and self._finishing is None:
            self._finishing = self._begin(self._finish())

    async def _finish(self) -> None:
        """Verify the received snapshot and build a new state from it beside the current one."""
        try:
            if self._arrived is None:
                self._arrived = await self._loop.run_in_executor(None, self._incoming.finish)
            path, info = self._arrived
            prepare = partial(
                prepare_state, self._data_dir, path, identity=self._identity, disk=self._disk, stores=self._stores
            )
            await self._loop.run_in_executor(None, prepare)
        except DamagedSnapshot as error:
            log.warning("the received snapshot is damaged", error=str(error))
            self._finishing = self._arrived = None
            self._answer(self._receiver.verified(str(error), self._loop.time()))
            return
        except PlasmaError as error:
            log.error("cannot prepare the received snapshot; will retry", error=str(error))
            self._finishing = None
            return
        log.info("snapshot received, restarting to install it", index=info.index, size=format_size(info.size_bytes))
        self._answer(self._receiver.verified("", self._loop.time()))
        self._on_received(Received(path, info))
