"""Runs a libguestfs appliance on the disks of a backup, in a `worker` process of its own."""

import asyncio
import contextlib
import functools
import os
import signal
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from plasmacloud.backup.files import protocol
from plasmacloud.backup.files.appliance_image import ensure_appliance
from plasmacloud.backup.files.disks import BackupDisks
from plasmacloud.backup.files.nbd_exports import exporting
from plasmacloud.base.errors import StorageError, reported_as
from plasmacloud.base.process import die_with_parent
from plasmacloud.base.tasks import retrieve_exception, run_cleanup
from plasmacloud.vmc.host.qemu.confinement import guest_user
from plasmacloud.vmc.sandbox import can_become

T = TypeVar("T")

_REQUEST_S: Final = 900.0
"""The longest requests are a boot under emulation, and the replay of a full journal from a distant destination."""
_PASSED_ON: Final = ("PYTHONPATH", "LIBGUESTFS_DEBUG")


class ApplianceFailed(StorageError):
    """The appliance did not start, or has ended."""


class Appliance:
    """A running appliance. ``has_failed`` means that it is of no further use."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process, self._turn = process, asyncio.Lock()
        self.volumes: list[protocol.Volume] = []
        self.has_failed = False

    async def call(self, request: protocol.Request, kind: type[T]) -> T:
        """Return a request's result. Raises `OSError` for an error in the guest's files, and `ApplianceFailed`."""
        await self._turn.acquire()
        exchange = asyncio.create_task(self._exchange(request, kind))
        exchange.add_done_callback(retrieve_exception)
        return await asyncio.shield(exchange)  # A cancelled caller must not leave its reply to the next.

    async def _exchange(self, request: protocol.Request, kind: type[T]) -> T:
        writer, reader = self._process.stdin, self._process.stdout
        assert writer is not None
        assert reader is not None
        problem = "its process has ended"
        try:
            if not self.has_failed:
                async with asyncio.timeout(_REQUEST_S):
                    writer.write(protocol.framed(request))
                    length = min(int.from_bytes(await reader.readexactly(4)), protocol.MOST_MESSAGE_BYTES)
                    reply = msgspec.msgpack.decode(await reader.readexactly(length), type=protocol.Reply)
                if not reply.error:
                    return msgspec.msgpack.decode(reply.result, type=kind)
                if not reply.is_fatal:
                    raise OSError(reply.errno, reply.error)
                problem = reply.error.partition("\n")[0]
        except TimeoutError:
            problem = f"it has not answered for {_REQUEST_S:g} s"
        except (asyncio.IncompleteReadError, msgspec.MsgspecError):
            pass
        finally:
            self._turn.release()
        self.has_failed = True
        hint = "try again; `LIBGUESTFS_DEBUG=1 plasma backup browse` shows the appliance's log"
        raise ApplianceFailed(f"the appliance that reads the backup has failed: {problem}", hint=hint)


@contextlib.asynccontextmanager
async def running_appliance(disks: BackupDisks) -> AsyncIterator[Appliance]:
    """Boot an appliance for the block. It ends with this process at the latest. Raises `PlasmaError`."""
    image = await ensure_appliance()
    async with contextlib.AsyncExitStack() as stack:
        with reported_as(ApplianceFailed, "cannot start the appliance that reads the backup"):
            # The overlays may be too large for /tmp, and TMPDIR may be private to root.
            scratch = stack.enter_context(tempfile.TemporaryDirectory(prefix="plasma-files-", dir="/var/tmp"))
            await stack.enter_async_context(exporting(disks, socket := Path(scratch, "nbd")))
            own_id = guest_user(scratch)  # Appliances must not reach each other's sockets.
            user = [own_id, own_id] if can_become(own_id) else []
            for path in (socket, scratch) if user else ():
                os.chown(path, own_id, own_id)
            if user and image.accelerator == "kvm":
                user += filter(None, [os.stat("/dev/kvm").st_gid])
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "plasmacloud.backup.files.worker"),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                limit=2 * protocol.READ_BYTES,
                env={"PATH": "/usr/bin:/bin"} | {name: os.environ[name] for name in _PASSED_ON if name in os.environ},
                start_new_session=True,
                preexec_fn=functools.partial(die_with_parent, os.getpid()),
            )
        stack.push_async_callback(lambda: run_cleanup(_kill(process)))
        launch = protocol.Launch(
            appliance=str(image.directory),
            scratch=scratch,
            socket=str(socket),
            disks=list(disks.sizes),
            user=user,
            accelerator=image.accelerator,
        )
        appliance = Appliance(process)
        appliance.volumes = await appliance.call(launch, list[protocol.Volume])
        yield appliance


async def _kill(process: asyncio.subprocess.Process) -> None:
    """Kill the worker with its QEMU. If the worker has died, a process of libguestfs has killed QEMU."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(process.wait(), 10)
