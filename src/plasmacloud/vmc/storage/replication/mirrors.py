"""The secondary replicas that this server keeps up to date: their resync, their state, and their removal.

A mirror is `MirrorState.READY` once the secondary has the whole disk on stable storage. From then on a guest's write or
flush is acknowledged only when both replicas have completed it (see `block_graph`). A secondary that is silent makes
requests wait, and one that fails makes them fail, until `Mirrors.detach` lets the primary continue alone.

The storage daemon records which blocks are written, so a secondary that was complete once gets only the changes.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.storage import nbd
from plasmacloud.vmc.storage.daemon import DaemonError, Refused, StorageDaemon
from plasmacloud.vmc.storage.directory import sync_file
from plasmacloud.vmc.storage.replication.block_graph import ReplicaGraph, clear_bitmaps
from plasmacloud.vmc.storage.replication.steps import MirrorState
from plasmacloud.vmc.storage.tls import parse_server

_CONNECT_S: Final = 1
_POLL_S: Final = 1.0
_HEARD_S: Final = 0.1
"""An event that the daemon sent before an answer is handled within this time after that answer."""

log = get_logger("pool")


class Mirror:
    """One disk's link to its secondary replica on the server ``peer``, for one epoch and one storage daemon."""

    def __init__(self, disk: str, epoch: int, peer: str, graph: ReplicaGraph) -> None:
        self.disk = disk
        self.epoch = epoch
        self.peer = peer
        self.graph = graph
        self.state = MirrorState.COPYING
        self.graph_lock = asyncio.Lock()
        self.job_changed = asyncio.Event()
        self.tasks: list[asyncio.Task[None]] = []


class Mirrors:
    """All mirrors of one storage daemon. ``changed`` is called with the disk whose mirror has a new state.

    ``primary_failed`` is called with a disk whose local file returned an error, and with whether that was on a flush.
    """

    def __init__(
        self,
        daemon: StorageDaemon,
        changed: Callable[[str], None],
        primary_failed: Callable[[str, bool], None] = lambda _disk, _flush: None,
    ) -> None:
        self._daemon = daemon
        self._changed = changed
        self._primary_failed = primary_failed
        self._count = 0
        self._mirrors: dict[str, Mirror] = {}  # by disk
        self._bases: dict[str, tuple[str, set[int]]] = {}  # by disk: see `knows_changes`
        self._failures: dict[str, tuple[str, int]] = {}  # by disk: see `failures`
        daemon.on_event = self._on_event
        daemon.on_end = self._on_end

    def get(self, disk: str) -> Mirror | None:
        return self._mirrors.get(disk)

    @property
    def busy(self) -> bool:
        """Whether any disk has a mirror."""
        return bool(self._mirrors)

    @property
    def copying(self) -> int:
        """How many disks are being resynchronised."""
        return sum(mirror.state is MirrorState.COPYING for mirror in self._mirrors.values())

    def break_off(self, peer: str) -> None:
        """Stop waiting for a server that does not answer. Requests fail from now on, until `detach`."""
        self._failures = {disk: failed for disk, failed in self._failures.items() if failed[0] != peer}
        for mirror in self._mirrors.values():
            if mirror.peer == peer:
                mirror.tasks.append(asyncio.create_task(_disconnect(mirror.graph)))
                self._break(mirror)

    def failures(self, disk: str) -> int:
        """Return how often in a row a reachable secondary could not write this disk, for example because it is full."""
        return self._failures.get(disk, ("", 0))[1]

    # -- changed blocks ---------------------------------------------------------------------------------------------

    def knows_changes(self, disk: str, peer: str, epoch: int, since: int = 0) -> bool:
        """Return whether the bitmap has every block in which this disk differs from ``peer``'s replica of an epoch.

        ``since`` is the epoch in which that replica last needed a full resync. It must have had one since.
        """
        known_peer, epochs = self._bases.get(disk, ("", set()))
        return known_peer == peer and epoch in epochs and min(epochs) >= since

    def begun(self, disk: str, epoch: int) -> None:
        """Record that a new epoch has begun. The secondary may open an export for it, which changes no data yet."""
        if disk in self._mirrors:  # its export is about to be closed, which is no failure of the secondary
            self._mirrors[disk].state = MirrorState.BROKEN
        if disk in self._bases:
            self._bases[disk][1].add(epoch)

    def forget_changes(self, disk: str) -> None:
        """Make the next resync of this disk a full one."""
        self._bases.pop(disk, None)

    async def forget_old_changes(self) -> None:
        """Clear the bitmaps of disks that are in sync, to keep their next resync small. Raises `DaemonError`."""
        mirrors = tuple(self._mirrors.values())
        if any(mirror.state is not MirrorState.READY for mirror in mirrors):
            return  # the daemon would wait for the other server
        await clear_bitmaps(self._daemon, [self._daemon.nodes[mirror.disk] for mirror in mirrors])
        await asyncio.sleep(_HEARD_S)
        for mirror in mirrors:
            if mirror.state is not MirrorState.READY:  # the secondary may lack a write that was just forgotten
                self.forget_changes(mirror.disk)

    # -- resync -----------------------------------------------------------------------------------------------------

    async def attach(
        self, disk: str, path: Path, *, epoch: int, peer: str, address: str, export: str, changes: bool = False
    ) -> None:
        """Start a resync of the whole disk, or only of the recorded ``changes``. Raises `DaemonError`.

        No export of the disk may be opened until this returns, because it could miss the mirror job.
        """
        assert disk not in self._mirrors
        size_bytes = (await asyncio.to_thread(path.stat)).st_size
        server, secure = parse_server(address)
        credentials = {"tls-creds": await self._daemon.client_credentials()} if secure else {}
        target = {
            "driver": "nbd",
            "server": {"type": "inet", "host": server.host, "port": str(server.port), "keep-alive": True},
            "export": export,
            "open-timeout": _CONNECT_S,
            **credentials,
        }
        node = await self._daemon.node(disk, path)
        self._count += 1
        graph = ReplicaGraph(self._daemon, f"copy{self._count}", node, target, size_bytes)
        mirror = self._mirrors[disk] = Mirror(disk, epoch, peer, graph)
        if not changes:
            self.forget_changes(disk)
        try:
            await graph.begin_resync(changes_only=changes)
        except DaemonError:
            mirror.state = MirrorState.BROKEN
            raise
        mirror.tasks.append(asyncio.create_task(self._finish_resync(mirror, path, address, export, changes=changes)))

    async def _finish_resync(self, mirror: Mirror, path: Path, address: str, export: str, *, changes: bool) -> None:
        """Wait until the secondary is up to date, and make the mirror ready."""
        graph = mirror.graph
        try:
            if changes:
                await _until(mirror, graph.changes_job, "concluded")
            await _until(mirror, graph.mirror_job, "ready")
            await asyncio.to_thread(sync_file, path)  # else the daemon would, and take no command meanwhile
            async with mirror.graph_lock:
                if mirror.state is MirrorState.BROKEN:
                    return
                await graph.switch_to_quorum()
            await _until(mirror, graph.mirror_job, "concluded")
            # The quorum node forwards a flush only after a write of its own, and the jobs used other connections.
            await nbd.flush(address, export, self._daemon.tls)
            async with mirror.graph_lock:
                await graph.end_resync()
        except (PlasmaError, OSError, EOFError) as error:
            self._fail(mirror, "replica resync failed; it will be retried", str(error) or type(error).__name__)
            return
        if mirror.state is MirrorState.COPYING:
            mirror.state = MirrorState.READY
            self._bases[mirror.disk] = (mirror.peer, {mirror.epoch})
            self._changed(mirror.disk)

    # -- removal ----------------------------------------------------------------------------------------------------

    async def interrupt(self, disk: str) -> None:
        """End the resync, and every request that waits for the secondary. Raises `DaemonError`."""
        mirror = self._mirrors.get(disk)
        if mirror is not None:
            mirror.state = MirrorState.BROKEN
            await mirror.graph.disconnect()
            async with mirror.graph_lock:
                await cancel_all(*mirror.tasks)
                await mirror.graph.disconnect()  # the resync may have made another connection meanwhile
                await mirror.graph.cancel_jobs()

    async def detach(self, disk: str) -> None:
        """Remove the mirror, so that the primary acknowledges requests alone. Raises `DaemonError`."""
        mirror = self._mirrors.get(disk)
        if mirror is None:
            return
        await self.interrupt(disk)
        try:
            await mirror.graph.bypass()
        except Refused:
            self._primary_failed(disk, True)
            if self._daemon.exports.get(disk):
                raise
            self.forget_changes(disk)
            await self._daemon.release(disk)
        await mirror.graph.remove()
        await cancel_all(*mirror.tasks)  # `break_off` may have added one
        self._mirrors.pop(disk, None)

    # -- events of the daemon ---------------------------------------------------------------------------------------

    def _on_event(self, event: str, data: Mapping[str, Any]) -> None:
        subject = str(data.get("node-name") or data.get("id") or data.get("device"))
        name = subject.partition(".")[0]
        mirror = next((mirror for mirror in self._mirrors.values() if mirror.graph.name == name), None)
        if mirror is None:
            return
        if event == "JOB_STATUS_CHANGE":
            mirror.job_changed.set()
        elif event == "BLOCK_JOB_ERROR":
            self._fail(mirror, "replica resync failed; it will be retried", f"a {data['operation']} failed")
        elif subject == mirror.graph.far:
            self._fail(mirror, "secondary replica failed; dropping it", f"{data['type']}: {data.get('error')}")
        elif subject == mirror.graph.local and data["type"] != "read":
            self._primary_failed(mirror.disk, data["type"] == "flush")

    def _fail(self, mirror: Mirror, message: str, error: str) -> None:
        if mirror.state is not MirrorState.BROKEN:
            log.warning(message, disk=mirror.disk, server=mirror.peer, error=error)
            self._failures[mirror.disk] = (mirror.peer, self.failures(mirror.disk) + 1)
            self._break(mirror)

    def _break(self, mirror: Mirror) -> None:
        mirror.state = MirrorState.BROKEN
        self._changed(mirror.disk)

    def _on_end(self) -> None:
        """The daemon has ended, and all its nodes, jobs and bitmaps with it."""
        for mirror in self._mirrors.values():
            mirror.state = MirrorState.BROKEN
            for task in mirror.tasks:
                task.cancel()
        self._mirrors.clear()
        self._bases.clear()


async def _until(mirror: Mirror, job: str, status: str) -> None:
    """Wait for a job's status. The wait ends with the mirror if the secondary is lost. Raises `DaemonError`."""
    while True:
        mirror.job_changed.clear()
        found = await mirror.graph.job(job)
        if "error" in found:
            raise DaemonError(found["error"])
        if found["status"] == status:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_POLL_S):
                await mirror.job_changed.wait()


async def _disconnect(graph: ReplicaGraph) -> None:
    with contextlib.suppress(DaemonError):  # a daemon that has ended has no connections
        await graph.disconnect()
