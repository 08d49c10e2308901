"""The lab's client for the disk supervisor: starting nodes under it, and sending it requests."""

import asyncio
import functools
import os
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.waiting import Polling
from plasmacloud.sandbox.disks.launch import NO_IO_URING, SEPARATE_SYNCS, TRACK_WRITES, at_path
from plasmacloud.sandbox.disks.protocol import Registration, SyncAction, SyncRequest, Syncs

_LAUNCH: Final = Path(__file__).with_name("launch.py")
_ANSWER_S: Final = 20.0
_TRY_S: Final = 20.0
_END_S: Final = 5.0
_POLL_S: Final = 0.005


class SupervisedSyncs:
    """One supervisor process for all nodes of a cluster, running until `close`.

    Set ``failing_syncs`` if syncs will be delayed or made to fail, rather than only observed. With a
    ``socket_path``, commands reach the supervisor there and need not inherit `nodes`.
    """

    def __init__(self, log: Path, *, failing_syncs: bool = True, socket_path: Path | None = None) -> None:
        self._failing_syncs = failing_syncs
        self._control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if socket_path is None:
            self.nodes, starts = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            self._address = str(self.nodes.fileno())
        else:
            self.nodes, starts = (socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(2))
            self._address = str(socket_path.absolute())
            at_path(starts.bind, self._address)
        self._control.setblocking(False)
        self._turn = asyncio.Lock()
        fds = theirs.fileno(), starts.fileno()
        argv = [sys.executable, "-m", "plasmacloud.sandbox.disks.supervisor", *map(str, fds)]
        self._process = ManagedProcess("the disk supervisor", argv, log_path=log, pass_fds=fds)
        try:
            self._process.start()
        finally:
            theirs.close()
            starts.close()

    def inside(self, node: str, directories: Sequence[Path] = (), *, io_uring: bool = True) -> tuple[str, ...]:
        """Return the wrapper arguments for a command of a node. The command must inherit `nodes`.

        `power_off` drops the unsynced writes to files below ``directories``. Without ``io_uring``, the command finds
        io_uring unavailable; a command that does use it cannot be tracked.
        """
        wanted = {TRACK_WRITES: bool(directories), SEPARATE_SYNCS: self._failing_syncs, NO_IO_URING: not io_uring}
        features = ",".join(feature for feature, on in wanted.items() if on)
        registration = msgspec.json.encode(Registration(node, tuple(str(each.resolve()) for each in directories)))
        return sys.executable, "-I", "-S", str(_LAUNCH), self._address, features, registration.decode()

    async def power_off(self, node: str) -> Syncs:
        """Wait until the killed processes of a node have ended, then remove what never reached its disk."""
        async for _ in Polling(_END_S, _POLL_S):
            if not (await self.request(node, SyncAction.LOOK)).running:
                break
        return await self.request(node, SyncAction.POWER_OFF)

    async def request(
        self, node: str, do: SyncAction, *, delay_ms: float = 0.0, directory: str = "", spared: str = ""
    ) -> Syncs:
        """Send a request to the supervisor, and return the node's sync counters."""
        loop = asyncio.get_running_loop()
        async with self._turn, asyncio.timeout(_ANSWER_S):
            await loop.sock_sendall(
                self._control, msgspec.json.encode(SyncRequest(node, do, delay_ms, directory, spared))
            )
            return msgspec.json.decode(await loop.sock_recv(self._control, 1 << 16), type=Syncs)

    def close(self) -> None:
        """Stop the supervisor. Nodes that are still running can no longer sync."""
        self._process.kill()
        self._control.close()
        self.nodes.close()


@functools.lru_cache(maxsize=1)
def syncs_problem() -> str | None:
    """Return why syncs cannot be supervised on this machine, or None if they can. The probe runs once per process."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        argv = [sys.executable, "-I", "-S", str(_LAUNCH), str(theirs.fileno()), "", "try", "true"]
        try:
            done = subprocess.run(argv, pass_fds=[theirs.fileno()], capture_output=True, text=True, timeout=_TRY_S)
        except (OSError, subprocess.SubprocessError) as error:
            return str(error)
    if done.returncode == 0:
        return None
    said = done.stderr.strip().splitlines()
    return f"system calls cannot be supervised: {said[-1] if said else done.returncode} ({os.uname().machine})"
