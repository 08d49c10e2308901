"""The lab's side of a disk that can be full: where a node finds it, and orders for it."""

import asyncio
import functools
import os
import select
import socket
import subprocess
import sys
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess
from plasmacloud.lab.sandbox.network.namespaces import environment

SIZE_BYTES: Final = 1 << 30
"""Memory is only used for what is in it."""
_PROGRAM: Final = Path(__file__).with_name("tmpfs.py")
_ANSWER_S: Final = 15.0


class Space(NamedTuple):
    """What a disk has left. ``refused``: the errno with which a further page was refused, or 0."""

    free_bytes: int
    refused: int


class SmallDisk:
    """Of one node, at the folder of its data, from now on until `close`. Raises `ConfigError`."""

    def __init__(self, node: str, folder: Path, logs: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._lab, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        holder = [sys.executable, "-I", "-S", str(_PROGRAM), str(theirs.fileno()), str(folder.absolute())]
        argv = ["unshare", *_user_namespace(), "--mount", "--", *holder, str(SIZE_BYTES)]
        log = logs / f"disk-{node}.log"
        self._holder = ManagedProcess(
            f"the disk of {node}", argv, log_path=log, env=environment(), pass_fds=[theirs.fileno()]
        )
        try:
            self._holder.start()
        finally:
            theirs.close()
        if not select.select([self._lab], [], [], _ANSWER_S)[0] or not self._lab.recv(64):
            self.close()
            raise ConfigError(f"{node} gets no disk of its own: {log.read_text(errors='replace').strip()[-300:]}")
        self._lab.setblocking(False)

    def inside(self, folder: Path | None) -> tuple[str, ...]:
        """The words before a command that is to find this disk, and to run in ``folder``."""
        user = ("--user", "--preserve-credentials") if _user_namespace() else ()
        join = ("nsenter", "--target", str(self._holder.pid), *user, "--mount", "--")
        return *join, "sh", "-c", 'cd "$0" && exec "$@"', str(folder or Path.cwd())

    async def fill(self) -> Space:
        """Leave no space."""
        return await self._order(b"full")

    async def free(self) -> Space:
        """There is space again."""
        return await self._order(b"free")

    async def _order(self, order: bytes) -> Space:
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(_ANSWER_S):
            await loop.sock_sendall(self._lab, order)
            free, refused = (await loop.sock_recv(self._lab, 64)).split()
        return Space(int(free), int(refused))

    def close(self) -> None:
        """The disk is gone as soon as the node has ended, too."""
        self._holder.kill()
        self._lab.close()


def _user_namespace() -> tuple[str, ...]:
    return () if os.geteuid() == 0 else ("--user", "--map-root-user")


@functools.lru_cache(maxsize=1)
def small_disks_problem() -> str | None:
    """Why nodes can have no disks of their own here; None when they can. Tried out once for each process."""
    command = ["unshare", *_user_namespace(), "--mount", "--", "mount", "-t", "tmpfs", "tmpfs", "/tmp"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_ANSWER_S, env=environment())
    except FileNotFoundError:
        return "there is no unshare (on Debian: apt-get install util-linux)"
    except (OSError, subprocess.SubprocessError) as error:
        return str(error)
    if done.returncode == 0:
        return None
    said = done.stderr.strip().splitlines()
    return f"no mount namespaces: {said[-1] if said else f'exit status {done.returncode}'}"
