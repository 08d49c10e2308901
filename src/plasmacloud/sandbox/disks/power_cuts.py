"""The lab's interface to power cuts: tracking a node's writes, and dropping those that were not synced."""

from pathlib import Path
from typing import Final

from plasmacloud.base.units import counted
from plasmacloud.sandbox.disks.protocol import Dropped
from plasmacloud.sandbox.disks.syncs import SupervisedSyncs, syncs_problem

NOT_TRACKED: Final = Dropped(problem="this scenario does not track writes")
_NEEDS_SECCOMP: Final = "run the lab on Linux 5.9 or newer, where seccomp user notification is allowed"


class PowerCuts:
    """Drops the unsynced writes of nodes whose processes were killed.

    Tracking slows the nodes down, so it is off until `enable` is called. While it is off, or where this machine does
    not allow it, commands run unchanged and `drop_unsynced` says why only processes were killed.
    """

    def __init__(self, logs: Path) -> None:
        self.supervisor: SupervisedSyncs | None = None
        self._log = logs / "supervisor.log"
        self._otherwise = NOT_TRACKED
        self._last_cut: dict[str, Dropped] = {}

    def enable(self, *, failing_syncs: bool = False, socket_path: Path | None = None) -> None:
        """Start the supervisor. This must happen on the main thread, before the first call of `inside`."""
        if (problem := syncs_problem()) is not None:
            self._otherwise = Dropped(problem=problem, gap=f"{problem}; {_NEEDS_SECCOMP}")
        else:
            self.supervisor = SupervisedSyncs(self._log, failing_syncs=failing_syncs, socket_path=socket_path)

    def inside(self, node: str, *directories: Path, io_uring: bool = False) -> tuple[str, ...]:
        """Return the wrapper arguments for a command that keeps a node's data in ``directories``.

        The command must inherit `pass_fds`. Set ``io_uring`` for programs that may not work without it.
        """
        return self.supervisor.inside(node, directories, io_uring=io_uring) if self.supervisor is not None else ()

    @property
    def pass_fds(self) -> tuple[int, ...]:
        return (self.supervisor.nodes.fileno(),) if self.supervisor is not None else ()

    async def drop_unsynced(self, node: str) -> Dropped:
        """Roll the files of a node back to their last sync. All of its processes must have been killed."""
        if self.supervisor is None:
            return self._otherwise
        self._last_cut[node] = (await self.supervisor.power_off(node)).dropped
        return self._last_cut[node]

    def rolled_back(self, node: str) -> str:
        """Name the files that lost writes in a node's last power cut. The text is empty if there were none."""
        return ", ".join(self._last_cut.get(node, NOT_TRACKED).rolled_back)

    def close(self) -> None:
        """Stop the supervisor. Stop the nodes first, because they cannot write without it."""
        if self.supervisor is not None:
            self.supervisor.close()


def describe(dropped: Dropped) -> str:
    """Return what a power cut did to the files of a node, as a clause for the proof of the fault."""
    if dropped.problem:
        return f"only processes were killed: {dropped.problem}"
    text = f"{dropped.dropped_bytes:,} unsynced bytes were dropped from {counted(dropped.files, 'file')}"
    if dropped.rolled_back:
        text += f": {', '.join(dropped.rolled_back)}"
    return f"{text}; only processes were killed for {', '.join(dropped.untracked)}" if dropped.untracked else text
