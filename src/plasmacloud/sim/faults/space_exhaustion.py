"""Faults that exhaust storage: full disks and exceeded quotas.

The rule `writes resume when there is space` requires writes to resume without operator action once every member has
space again.
"""

import errno
import os
from collections.abc import Callable
from pathlib import Path

from plasmacloud.sim.cluster import Cluster
from plasmacloud.sim.node import Node
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.schedule import Fault
from plasmacloud.sim.violation import Violation

_SPACE_S = 15.0  # time for all members to notice that a disk is no longer full


class SpaceFaults:
    """Space exhaustion faults for the `Injector`. The arguments are the same as for `DataLossFaults`."""

    def __init__(
        self, cluster: Cluster, victim: Callable[[Fault], Node], happened: Callable[[Fault, str], None]
    ) -> None:
        self._cluster = cluster
        self._victim = victim
        self._happened = happened
        self._full = self._fillings = 0  # active shortages, and the total number so far

    def full_disk(self, fault: Fault) -> Callable[[], None]:
        node = self._victim(fault)
        self._happened(fault, node.name)
        node.had_disk_error = True
        return self._until_there_is_space(self._refuse_state(node) if fault.pick & 8 else self._fill(node, fault))

    def full_disks(self, fault: Fault) -> Callable[[], None]:
        """Fill the disks of all members at once. Writes fail, but reads and votes must still work."""
        self._happened(fault, "all")
        undos = []
        for node in self._cluster.nodes.values():
            node.had_disk_error = True
            undos.append(self._fill(node, fault))

        def undo() -> None:
            for each in undos:
                each()

        return self._until_there_is_space(undo)

    def quota(self, fault: Fault) -> Callable[[], None]:
        """Exceed the storage quota on all members, as if the operator had neglected to compact for a while."""
        self._happened(fault, "all")
        members = [node.member for node in self._cluster.alive() if node.member is not None]
        for member in members:
            member.replica.space.quota.limit_bytes = 1

        def undo() -> None:
            for member in members:
                member.replica.space.quota.limit_bytes = member.config.quota_bytes

        return self._until_there_is_space(undo)

    def _fill(self, node: Node, fault: Fault) -> Callable[[], None]:
        node.disk.capacity_bytes = node.disk.root.size_bytes() + round(fault.amount**4 * 100_000)

        def undo() -> None:
            node.disk.capacity_bytes = None

        return undo

    def _until_there_is_space(self, make_space: Callable[[], None]) -> Callable[[], None]:
        """Return an undo function that frees the space and later checks that writes have resumed."""
        self._full += 1
        self._fillings += 1

        def undo() -> None:
            make_space()
            self._full -= 1
            self._cluster.world.after(round(_SPACE_S * NS_PER_S), self._expect_writes, self._fillings)

        return undo

    def _expect_writes(self, fillings: int) -> None:
        if self._full or fillings != self._fillings:
            return
        for node in self._cluster.alive():
            if node.member is not None and not node.paused and node.member.replica.space.blocked:
                self._cluster.fail(
                    Violation(
                        "writes resume when there is space",
                        f"{node.name} still rejects writes {_SPACE_S:g} s after space was freed",
                    )
                )

    def _refuse_state(self, node: Node) -> Callable[[], None]:
        """Fail writes to the applied state with ENOSPC. The log keeps working, because its space is reserved."""

        def fail(what: str, path: Path) -> None:
            if what == "write" and path.name.startswith("state"):
                self._cluster.trace.count("checkpoints without space")
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))

        node.disk.on_step = fail

        def undo() -> None:
            if node.disk.on_step is fail:
                node.disk.on_step = None

        return undo
