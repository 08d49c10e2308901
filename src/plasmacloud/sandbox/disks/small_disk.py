"""A per-node tmpfs that the lab can fill up and free again."""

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
from plasmacloud.base.system_tools import environment

SIZE_BYTES: Final = 1 << 30
"""The nominal size of the disk. Only its contents use memory."""
_PROGRAM: Final = Path(__file__).with_name("tmpfs.py")
_ANSWER_S: Final = 15.0


class Space(NamedTuple):
    """The free space of a disk. ``refused`` is the errno from writing one more page, or 0 if that succeeded."""

    free_bytes: int
    refused: int


class SmallDisk:
    """A tmpfs mounted on a node's data directory until `close`. Raises `ConfigError` if the mount fails."""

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
            raise ConfigError(f"cannot mount a tmpfs for {node}: {log.read_text(errors='replace').strip()[-300:]}")
        self._lab.setblocking(False)
        self.directory = Path(f"/proc/{self._holder.pid}/root{folder.resolve()}")
        """The path at which the lab, which is outside the mount namespace, sees the disk."""

    def inside(self, folder: Path | None) -> tuple[str, ...]:
        """Return the wrapper arguments that run a command in ``folder`` with this disk mounted."""
        user = ("--user", "--preserve-credentials") if _user_namespace() else ()
        join = ("nsenter", "--target", str(self._holder.pid), *user, "--mount", "--")
        return *join, "sh", "-c", 'cd "$0" && exec "$@"', str(folder or Path.cwd())

    async def fill(self) -> Space:
        """Shrink the disk so that no space is free."""
        return await self._order(b"full")

    async def free(self) -> Space:
        """Restore the original size of the disk."""
        return await self._order(b"free")

    async def _order(self, order: bytes) -> Space:
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(_ANSWER_S):
            await loop.sock_sendall(self._lab, order)
            free, refused = (await loop.sock_recv(self._lab, 64)).split()
        return Space(int(free), int(refused))

    def close(self) -> None:
        """Release the disk. It disappears once the node has also exited."""
        self._holder.kill()
        self._lab.close()


def _user_namespace() -> tuple[str, ...]:
    return () if os.geteuid() == 0 else ("--user", "--map-root-user")


@functools.lru_cache(maxsize=1)
def small_disks_problem() -> str | None:
    """Return why nodes cannot get their own tmpfs on this machine, or None. The probe runs once per process."""
    command = ["unshare", *_user_namespace(), "--mount", "--", "mount", "-t", "tmpfs", "tmpfs", "/tmp"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_ANSWER_S, env=environment())
    except FileNotFoundError:
        return "unshare is not installed (on Debian: apt-get install util-linux)"
    except (OSError, subprocess.SubprocessError) as error:
        return str(error)
    if done.returncode == 0:
        return None
    said = done.stderr.strip().splitlines()
    return f"no mount namespaces: {said[-1] if said else f'exit status {done.returncode}'}"
