"""The QEMU block graph that connects one disk to its secondary replica.

The graph below a guest's export changes while the guest stays connected::

    one replica    disk -> image
    resync         mirror job -> disk -> image                  the job copies to the secondary
    in sync        disk -> quorum -> local -> image
                                  -> remote -> guard -> far     NBD connection to the secondary

A mirror job can copy a disk that is in use, but it never forwards a flush, and it acknowledges a write that has failed
on its target. So it is used for the resync only. A quorum node with a threshold of two completes a write or a flush
only when both replicas have completed it. When one of them fails, the guest gets the error, pauses, and repeats the
request after the graph has changed.
"""

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

from plasmacloud.vmc.storage.daemon import DaemonError, Refused, StorageDaemon, raw_node

_BITMAP: Final = "changes"
_RECONNECT_S: Final = 1
_SETTLE_S: Final = 0.05
_SECTORS_UP_TO_BYTES: Final = 64 << 30
"""This constant and the two above work around a QEMU defect: a mirror job that ends early frees its bitmap while guest
writes still use it (`mirror_run`). Only writes that wait for the secondary end in time. So the job of a full resync
waits for a lost secondary for long enough to be cancelled first, writes get a moment to come that far, and the granules
are so small that no write waits for its neighbour. A longer wait could block a change of the graph until the daemon is
killed. Larger disks have granules of 4 KiB, because QEMU needs two bits of memory for each.
"""
_END_S: Final = 2.0
_POLL_S: Final = 0.005
_NO_BLOCK_STATUS: Final = ({"event": "none", "iotype": "block-status", "errno": 95},)
"""QEMU's NBD server asks for the block status before each read, and a quorum node asks all its children. Refusing the
question for the secondary keeps a network round trip out of every read."""


class ReplicaGraph:
    """The nodes and jobs of one disk for one epoch. Their names begin with ``name``.

    ``node`` is the disk's top node, and ``target`` has the options of an NBD connection to the secondary. All methods
    raise `DaemonError`. The caller must not run two of them at once, except for `disconnect` and `job`.
    """

    def __init__(
        self, daemon: StorageDaemon, name: str, node: str, target: Mapping[str, object], size_bytes: int
    ) -> None:
        self.name = name
        self.mirror_job = f"{name}.mirror"
        self.changes_job = f"{name}.changes"
        self.local = f"{name}.local"
        self.far = f"{name}.far"
        self._daemon = daemon
        self._node = node
        self._image = f"{node}.image"
        self._target = target
        self._size_bytes = size_bytes
        self._nodes: list[str] = []  # in the order of their creation
        self._connections: list[str] = []
        self._jobs: list[str] = []
        self._has_quorum = False

    async def begin_resync(self, *, changes_only: bool) -> None:
        """Start to mirror new writes, and to copy either the whole disk or the blocks that the bitmap has recorded."""
        if not changes_only:
            await self._reset_bitmap()
        mirror = {
            "device": self._node,
            "filter-node-name": f"{self.name}.filter",
            "sync": "none" if changes_only else "full",
            "granularity": 512 if self._size_bytes <= _SECTORS_UP_TO_BYTES else 4096,
            "copy-mode": "write-blocking",
        }
        self._daemon.filters[self._node] = f"{self.name}.filter"
        # With two jobs that wait for a lost secondary, QEMU hangs when they are cancelled.
        await self._start(self.mirror_job, "blockdev-mirror", mirror, 0 if changes_only else _RECONNECT_S)
        if changes_only:
            changes = {"device": self._image, "sync": "incremental", "bitmap": _BITMAP}
            await self._start(self.changes_job, "blockdev-backup", changes, 0)

    async def switch_to_quorum(self) -> None:
        """Replace the mirror job, which must be ready, by the quorum node. No write misses both.

        A quorum node cannot be created above a node that has another writer. So its local child starts on a
        placeholder, and one `blockdev-reopen` moves that child to the image and the guests to the quorum node.
        """
        await self._connect("far", 0)
        # The guard reports the secondary's errors under a name of their own, apart from the refused block status.
        guard = await self._add("guard", {"driver": "quorum", "children": [self.far], **_votes(1)})
        remote = await self._add("remote", {"driver": "blkdebug", "image": guard, "inject-error": _NO_BLOCK_STATUS})
        await self._add("local", raw_node("", await self._add_placeholder("empty")))
        quorum = await self._add("quorum", {"driver": "quorum", "children": [self.local, remote], **_votes(2)})
        await self._reopen(raw_node(self._node, quorum), raw_node(self.local, self._image))
        self._has_quorum = True
        await self._daemon.execute("block-job-cancel", {"device": self.mirror_job})

    async def end_resync(self) -> None:
        """Remove the jobs, which must have concluded, and their nodes."""
        await self._dismiss_jobs()
        await self._delete([node for node in self._nodes if node.endswith(".target")])

    async def disconnect(self) -> None:
        """Break the connections to the secondary. This also frees a QEMU that is waiting for it."""
        for node in tuple(self._connections):
            with contextlib.suppress(Refused):
                await self._daemon.yank(node)

    async def cancel_jobs(self) -> None:
        """End the jobs of an unfinished resync. Call `disconnect` first."""
        if self._jobs:
            await asyncio.sleep(_SETTLE_S)
        for job in self._jobs:
            with contextlib.suppress(Refused):  # the broken connection has already ended it
                await self._daemon.execute("block-job-cancel", {"device": job, "force": True})
        deadline = asyncio.get_running_loop().time() + _END_S
        for job in self._jobs:
            while (await self.job(job))["status"] != "concluded":
                if asyncio.get_running_loop().time() > deadline:
                    raise DaemonError("the resync job of a disk did not end after it was cancelled")
                await asyncio.sleep(_POLL_S)
        await self._dismiss_jobs()

    async def bypass(self) -> None:
        """Send the guests' requests to the local image alone. Raises `Refused` if that image cannot be flushed."""
        if not self._has_quorum:
            return
        # Reopening flushes the old graph. With a second child, the guard completes that flush without the secondary.
        spare = await self._add_placeholder("spare")
        try:
            await self._daemon.execute("x-blockdev-change", {"parent": f"{self.name}.guard", "node": spare})
        except Refused as error:
            raise DaemonError(f"the secondary replica cannot be removed: {error}") from error
        await self._reopen(raw_node(self._node, self._image), raw_node(self.local, f"{self.name}.empty"))

    async def remove(self) -> None:
        """Delete all nodes, after `bypass` or after the disk's top node was deleted."""
        spare = [node for node in self._nodes if node.endswith(".spare")]  # younger than its parent
        await self._delete([*spare, *(node for node in self._nodes if node not in spare)])

    async def job(self, job: str) -> Mapping[str, Any]:
        """Return what `query-jobs` says about one of this graph's jobs."""
        found: Mapping[str, Any]
        for found in await self._daemon.execute("query-jobs"):
            if found["id"] == job:
                return found
        raise DaemonError(f"the storage daemon has no job {job}")

    async def _reset_bitmap(self) -> None:
        bitmap = {"node": self._image, "name": _BITMAP}
        with contextlib.suppress(Refused):  # there is none yet
            await self._daemon.execute("block-dirty-bitmap-remove", bitmap)
        await self._daemon.execute("block-dirty-bitmap-add", bitmap)

    async def _start(self, job: str, command: str, arguments: Mapping[str, object], reconnect_s: int) -> None:
        target = await self._connect(f"{job.rpartition('.')[2]}.target", reconnect_s)
        common = {"job-id": job, "target": target, "on-target-error": "report", "auto-dismiss": False}
        await self._daemon.execute(command, {**common, **arguments})
        self._jobs.append(job)

    async def _dismiss_jobs(self) -> None:
        self._daemon.filters.pop(self._node, None)
        while self._jobs:
            await self._daemon.execute("job-dismiss", {"id": self._jobs.pop()})

    async def _connect(self, role: str, reconnect_s: int) -> str:
        node = await self._add(role, {**self._target, "reconnect-delay": reconnect_s})
        self._connections.append(node)
        return node

    async def _add_placeholder(self, role: str) -> str:
        return await self._add(role, {"driver": "null-co", "size": self._size_bytes})

    async def _add(self, role: str, options: Mapping[str, object]) -> str:
        node = f"{self.name}.{role}"
        await self._daemon.execute("blockdev-add", {"discard": "unmap", **options, "node-name": node})
        self._nodes.append(node)
        return node

    async def _delete(self, nodes: Sequence[str]) -> None:
        for node in reversed(nodes):
            await self._daemon.execute("blockdev-del", {"node-name": node})
            self._nodes.remove(node)
            if node in self._connections:
                self._connections.remove(node)

    async def _reopen(self, *nodes: Mapping[str, object]) -> None:
        await self._daemon.execute("blockdev-reopen", {"options": nodes})


def _votes(threshold: int) -> dict[str, object]:
    return {"vote-threshold": threshold, "read-pattern": "fifo"}


async def clear_bitmaps(daemon: StorageDaemon, nodes: Sequence[str]) -> None:
    """Forget which blocks of these disks were written. Raises `DaemonError`.

    A transaction begins when no write is in flight, so it cannot forget a write that only the primary has.
    """
    bitmaps = [{"node": f"{node}.image", "name": _BITMAP} for node in nodes]
    actions = [{"type": "block-dirty-bitmap-clear", "data": bitmap} for bitmap in bitmaps]
    if actions:
        await daemon.execute("transaction", {"actions": actions})
