"""Keeps operations on a disk's images away from a guest that is closing one of them.

librbd hands a snapshot, its deletion or a resize to the client that holds the image's lock, which is normally QEMU. If
that client closes the image just as it finishes such a request, librbd 16 aborts the process. So the host first borrows
the lock under which the disk's primary makes these requests. It uses a Unix socket of the pool's server::

    > the disk's name, as one line
    < an empty line, once no request is running; the server disconnects instead if it is not the disk's primary

The server makes no further request until the host disconnects.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

from plasmacloud.base.errors import PlasmaError

SOCKET: Final = "close"
WAIT_S: Final = 1.0
"""How long one attempt waits for a running request. The host does nothing else for the guest meanwhile."""
HOLD_S: Final = 30.0
"""After this time, the server no longer waits for a host that has frozen. It is less than a snapshot's limit."""


class ImageBusy(PlasmaError):
    """The image cannot be closed safely now. A later attempt may succeed."""


async def lend_lock(
    lock_of: Callable[[str], asyncio.Lock | None], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Serve one connection. ``lock_of`` returns the lock of a disk whose primary this server is."""
    with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
        async with asyncio.timeout(HOLD_S):
            if (lock := lock_of((await reader.readline()).decode().strip())) is not None:
                async with lock:
                    writer.write(b"\n")
                    await reader.read(1)


@contextlib.asynccontextmanager
async def safe_to_close(socket_path: str, disk: str) -> AsyncIterator[None]:
    """Let the block close images of a disk. Raises `ImageBusy` instead of entering it."""
    with contextlib.ExitStack() as stack:
        try:
            async with asyncio.timeout(WAIT_S):
                reader, writer = await asyncio.open_unix_connection(socket_path)
                stack.callback(writer.close)
                writer.write(f"{disk}\n".encode())
                await reader.readexactly(1)
        except TimeoutError:
            raise ImageBusy("waiting for Ceph to finish a snapshot or a resize of the VM's disks") from None
        except (OSError, EOFError) as error:
            raise ImageBusy("waiting for the Ceph pool's server on this host; check `plasma pool list`") from error
        yield
