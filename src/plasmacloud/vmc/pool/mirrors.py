"""The second copies that this server keeps: for each disk a job of the storage daemon that mirrors every write.

The guest's write is acknowledged when both disks have it. When the other server does not answer, the job and the write
wait, for ever and without a word: `break_off` is told by whoever notices, and `detach` lets the write go on.

A copy that was complete once gets only what has changed since (`catch_up`): the daemon notes which blocks of a disk are
written. Other jobs than the mirror belong to that.
"""

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.pool import catch_up
from plasmacloud.vmc.pool.copy_steps import MirrorState
from plasmacloud.vmc.pool.daemon import DaemonError, Refused, StorageDaemon
from plasmacloud.vmc.pool.pool_tls import parse_server

_RECONNECT_S: Final = 4_000_000
"""Practically for ever. When this is over the guest's writes go on without the second copy, committed or not."""
_SETTLE_S: Final = 0.05
"""A mirror that is cancelled frees its bitmap before the guest's writes have ended (`mirror_run` in QEMU), and those
then damage the heap. Only writes that wait for the other server end in time. So all get a moment to come that far, and
none may have to wait for its neighbour, as those within one granule of the bitmap do."""
_SECTORS_UP_TO_BYTES: Final = 64 << 30
"""Larger disks have granules of 4 KiB: QEMU needs two bits of memory for each."""
_CONNECT_S: Final = 1
_END_S: Final = 2.0
_HEARD_S: Final = 0.1
"""What the daemon has told before an answer is heard soon after it."""

log = get_logger("pool")


class Mirror:
    """One copy, in the life of one storage daemon. ``peer``: name of the server that gets it.

    ``name``: of the job that mirrors, and the beginning of all other names. ``ended``: set when a job has, by its name.
    """

    def __init__(self, name: str, disk: str, epoch: int, peer: str, target: Mapping[str, object]) -> None:
        self.name = name
        self.disk = disk
        self.epoch = epoch
        self.peer = peer
        self.target = target
        self.state = MirrorState.COPYING
        self.ended: dict[str, asyncio.Event] = {}
        self.catching_up = False
        self.granule_bytes = 512


class Mirrors:
    """``changed`` is told the disk whose mirror has news."""

    def __init__(self, daemon: StorageDaemon, changed: Callable[[str], None]) -> None:
        self._daemon = daemon
        self._changed = changed
        self._count = 0
        self._mirrors: dict[str, Mirror] = {}  # by disk
        self._bases: dict[str, tuple[str, set[int]]] = {}  # by disk: see `knows_changes`
        self._failures: dict[str, tuple[str, int]] = {}  # by disk: see `failures`
        daemon.on_job = self._on_job
        daemon.on_end = self._on_end

    def get(self, disk: str) -> Mirror | None:
        """The mirror of a disk, if there is one."""
        return self._mirrors.get(disk)

    @property
    def busy(self) -> bool:
        """Whether there is any."""
        return bool(self._mirrors)

    @property
    def copying(self) -> int:
        """How many disks are being copied."""
        return sum(mirror.state is MirrorState.COPYING for mirror in self._mirrors.values())

    def break_off(self, peer: str) -> None:
        """The other server does not answer: its copies cannot be relied on any more."""
        self._failures = {disk: failed for disk, failed in self._failures.items() if failed[0] != peer}
        for mirror in self._mirrors.values():
            if mirror.peer == peer and mirror.state is not MirrorState.BROKEN:
                mirror.state = MirrorState.BROKEN
                self._changed(mirror.disk)

    def failures(self, disk: str) -> int:
        """How often in a row its copy could not be written by a server that was there: full, for instance."""
        return self._failures.get(disk, ("", 0))[1]

    # -- what has changed -------------------------------------------------------------------------------------------

    def knows_changes(self, disk: str, peer: str, epoch: int) -> bool:
        """Whether all blocks are noted in which this disk differs from the copy that ``peer`` had after an epoch."""
        return self._bases.get(disk, ("", set()))[0] == peer and epoch in self._bases[disk][1]

    def begun(self, disk: str, epoch: int) -> None:
        """The other server opens a way for this epoch. Its copy stays as it is until something is written on that."""
        if disk in self._bases:
            self._bases[disk][1].add(epoch)

    def forget_changes(self, disk: str) -> None:
        """They are not noted any more."""
        self._bases.pop(disk, None)

    async def forget_old_changes(self) -> None:
        """Those that both disks have: next time there is less to copy. Raises `DaemonError`."""
        mirrors = tuple(self._mirrors.values())
        if any(mirror.state is not MirrorState.READY for mirror in mirrors):
            return  # the daemon would wait for the other server
        await catch_up.clear_changes(self._daemon, [self._daemon.nodes[mirror.disk] for mirror in mirrors])
        await asyncio.sleep(_HEARD_S)
        for mirror in mirrors:
            if mirror.state is not MirrorState.READY:  # since when? What was forgotten may be missing there
                self.forget_changes(mirror.disk)

    # -- copies -----------------------------------------------------------------------------------------------------

    async def attach(
        self, disk: str, path: Path, *, epoch: int, peer: str, address: str, export: str, changes: bool = False
    ) -> None:
        """Begin to copy all of it, or only the noted ``changes``. Raises `DaemonError`."""
        assert disk not in self._mirrors
        size_bytes = (await asyncio.to_thread(path.stat)).st_size
        node = await self._daemon.node(disk, path)
        self._count += 1
        server, secure = parse_server(address)
        credentials = {"tls-creds": await self._daemon.client_credentials()} if secure else {}
        target = {
            "driver": "nbd",
            "server": {"type": "inet", "host": server.host, "port": str(server.port), "keep-alive": True},
            "export": export,
            "reconnect-delay": _RECONNECT_S,
            "open-timeout": _CONNECT_S,
            "discard": "unmap",
            **credentials,
        }
        mirror = self._mirrors[disk] = Mirror(f"copy{self._count}", disk, epoch, peer, target)
        if size_bytes > _SECTORS_UP_TO_BYTES:
            mirror.granule_bytes = 4096
        try:
            if changes:
                mirror.catching_up = True
                await catch_up.begin(self._daemon, node, mirror)
            else:
                self.forget_changes(disk)
                await catch_up.note_changes(self._daemon, node)
                await self._mirror(mirror, node, sync="full")
        except DaemonError:
            mirror.state = MirrorState.BROKEN
            raise

    async def finish(self, disk: str) -> None:
        """The noted changes are copied: from now on it is a mirror like any other. Raises `DaemonError`."""
        mirror = self._mirrors[disk]
        node = self._daemon.nodes[disk]
        try:
            await catch_up.check(self._daemon, mirror)
            await self._mirror(mirror, node, sync="none")
            await catch_up.finish(self._daemon, node, mirror)
        except DaemonError:
            mirror.state = MirrorState.BROKEN
            raise
        mirror.catching_up = False
        if mirror.state is MirrorState.COPIED:
            mirror.state = MirrorState.READY

    async def _mirror(self, mirror: Mirror, node: str, *, sync: str) -> None:
        await self._daemon.execute("blockdev-add", {**mirror.target, "node-name": f"{mirror.name}.target"})
        mirror.ended[mirror.name] = asyncio.Event()
        self._daemon.filter(mirror.disk, f"{mirror.name}.filter")  # before the command: exports that follow must use it
        arguments = {
            "job-id": mirror.name,
            "device": node,
            "target": f"{mirror.name}.target",
            "filter-node-name": f"{mirror.name}.filter",
            "sync": sync,
            "granularity": mirror.granule_bytes,
            "copy-mode": "write-blocking",
            "on-target-error": "report",
            "auto-dismiss": False,
        }
        try:
            await self._daemon.execute("blockdev-mirror", arguments)
        except Refused:
            self._daemon.filter(mirror.disk, None)
            del mirror.ended[mirror.name]
            raise

    async def detach(self, disk: str) -> None:
        """End the mirror; what waits for it is acknowledged. Raises `DaemonError` when it does not end."""
        mirror = self._mirrors.get(disk)
        if mirror is None:
            return
        mirror.state = MirrorState.BROKEN
        targets = [f"{job}.target" for job in (*catch_up.jobs(mirror), mirror.name)]
        for target in targets:
            await _try(self._daemon, "yank", {"instances": [{"type": "block-node", "node-name": target}]})
        await asyncio.sleep(_SETTLE_S)
        for job in mirror.ended:  # refused: the yank has ended it
            await _try(self._daemon, "block-job-cancel", {"device": job, "force": True})
        try:
            async with asyncio.timeout(_END_S):
                for ended in mirror.ended.values():
                    await ended.wait()
        except TimeoutError:
            raise DaemonError("the mirror of a disk does not end") from None
        self._daemon.filter(disk, None)
        for job in mirror.ended:
            await _try(self._daemon, "job-dismiss", {"id": job})
        if mirror.catching_up:
            await catch_up.leave(self._daemon, self._daemon.nodes[disk], mirror)
        for target in targets:
            await _try(self._daemon, "blockdev-del", {"node-name": target})
        self._mirrors.pop(disk, None)

    # -- what the daemon tells --------------------------------------------------------------------------------------

    def _on_job(self, event: str, data: Mapping[str, Any]) -> None:
        job = str(data.get("id", data.get("device")))
        mirror = next((mirror for mirror in self._mirrors.values() if job in mirror.ended), None)
        if mirror is None:
            return
        before = mirror.state
        if event == "BLOCK_JOB_ERROR":  # the guest was told that its write is done, though the copy lacks it
            if before is not MirrorState.BROKEN:
                log.warning("a second copy cannot be written", disk=mirror.disk, server=mirror.peer)
                self._failures[mirror.disk] = (mirror.peer, self.failures(mirror.disk) + 1)
            mirror.state = MirrorState.BROKEN
        elif data["status"] == "ready" and job == mirror.name and before is MirrorState.COPYING:
            mirror.state = MirrorState.READY
            self._bases[mirror.disk] = (mirror.peer, {mirror.epoch})
        elif data["status"] == "concluded":
            mirror.ended[job].set()
            if job != mirror.name and before is MirrorState.COPYING:
                mirror.state = MirrorState.COPIED  # or it has failed: `finish` looks
            elif job == mirror.name:
                mirror.state = MirrorState.BROKEN
        if mirror.state is not before:
            self._changed(mirror.disk)

    def _on_end(self) -> None:
        """The process has ended, and all its jobs."""
        for mirror in self._mirrors.values():
            mirror.state = MirrorState.BROKEN
            for ended in mirror.ended.values():
                ended.set()
        self._mirrors.clear()
        self._bases.clear()


async def _try(daemon: StorageDaemon, command: str, arguments: Mapping[str, object]) -> None:
    try:
        await daemon.execute(command, arguments)
    except Refused as error:
        log.debug("refused", command=command, problem=str(error))
