"""Reads the data of a source disk through QEMU's confined tools, without a converted copy on this machine."""

import asyncio
import contextlib
import json
import shutil
import socket
import struct
import subprocess
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.vmc.qemu_programs import Qemu, find_qemu
from plasmacloud.vmc.service.importing.description import SourceError
from plasmacloud.vmc.service.importing.disk_files import DiskFiles
from plasmacloud.vmc.storage.shared.images import streams
from plasmacloud.vmc.storage.shared.images.pipeline import Piece, without_zeros
from plasmacloud.vmc.storage.shared.images.protocol import Extent
from plasmacloud.vmc.storage.shared.images.volume_io import split_extents
from plasmacloud.vmc.storage.shared.nbd import wire

_MAP_S: Final = 3600.0
_READ_S: Final = 300.0
_ACTIVATE: Final = 'export LISTEN_FDS=1 LISTEN_PID=$$; exec "$@" 3<&0 </dev/null'
"""Passes standard input as the listening socket, because a confined program cannot create one."""
_NBD_HANDSHAKE: Final = struct.pack(
    ">I8sII", wire.FIXED_NEWSTYLE | wire.NO_ZEROES, wire.OPTION_MAGIC, wire.OPT_EXPORT_NAME, 0
)
"""The client's flags, and the option that selects the default export."""
_NBD_HANDSHAKE_REPLY_BYTES: Final = 28


class _Mapping(msgspec.Struct):
    """An entry in the output of ``qemu-img map``."""

    start: int
    length: int
    zero: bool
    data: bool  # An unwritten subcluster has an offset, but no data.
    offset: int | None = None
    depth: int = 0  # the layer that has the data


class DiskData:
    """The content of one disk. Creating it blocks. All methods raise `SourceError`.

    ``on_truncated`` replaces the error about a file that ends too early.
    """

    def __init__(self, files: DiskFiles, on_truncated: Callable[[str], None] | None = None) -> None:
        self._files = files
        self._qemu = _find_tools()
        self._modified = self._modification_times()
        mappings = self._map()
        if problem := self._find_truncation(mappings):
            if on_truncated is None:
                raise SourceError(problem, hint="copy it again")
            on_truncated(problem)
        self.size_bytes = sum(mapping.length for mapping in mappings)
        self.extents: list[Extent] = []
        for mapping in (mapping for mapping in mappings if not mapping.zero):
            start = self.extents.pop()[0] if self.extents and sum(self.extents[-1]) == mapping.start else mapping.start
            self.extents.append((start, mapping.start + mapping.length - start))
        self.data_bytes = sum(length for _, length in self.extents)

    async def read(self, advance: Callable[[int], None]) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yield the offsets and the data of everything but zeros. ``advance`` counts up to `data_bytes`."""
        async with self._export() as read:
            pieces = (Piece("", extent[0], await read(*extent)) for extent in split_extents(self.extents))
            async for batch in without_zeros(pieces, advance):
                for piece in batch:
                    yield piece.offset, piece.data

    def head(self, most_bytes: int) -> bytes:
        """Return the first bytes as the guest sees them. This blocks, and must not be called in an event loop."""

        async def read_head() -> bytes:
            async with self._export() as read:
                return await read(0, min(most_bytes, self.size_bytes))

        return asyncio.run(read_head())

    def check_unchanged(self) -> None:
        if self._modification_times() != self._modified:
            raise SourceError(f"the disk {self._files.name} changed during the import", hint="shut the VM down first")

    def _modification_times(self) -> list[int]:
        try:
            return [path.stat().st_mtime_ns for path in self._files.paths if not path.is_block_device()]
        except OSError as error:
            raise self._unreadable(str(error)) from error

    def _command(self, program: str, *arguments: str) -> list[str]:
        assert self._qemu.img is not None
        argv = [str(self._qemu.img.with_name(program)), *arguments, f"json:{json.dumps(self._files.options)}"]
        return self._qemu.confined(argv, read=self._files.paths)

    def _unreadable(self, reason: str) -> SourceError:
        if '" lock' in reason:
            return SourceError(f"the disk {self._files.name} is in use", hint="shut the VM down first")
        reason = reason.strip().rpartition("}': ")[2].partition("\n")[0]
        return SourceError(f"cannot read the disk {self._files.name}: {reason}")

    def _map(self) -> list[_Mapping]:
        argv, environment = self._command("qemu-img", "map", "--output=json"), self._qemu.full_environment()
        try:
            output = subprocess.run(argv, env=environment, capture_output=True, timeout=_MAP_S, check=True).stdout
        except subprocess.CalledProcessError as error:
            raise self._unreadable(error.stderr.decode(errors="replace")) from error
        except subprocess.TimeoutExpired as error:
            raise self._unreadable(f"qemu-img did not finish within {_MAP_S:.0f} s") from error
        return msgspec.json.decode(output, type=list[_Mapping])

    def _find_truncation(self, mappings: list[_Mapping]) -> str:
        """Describe a file that lacks data which its image refers to. QEMU would read that data as zeros."""
        sizes = {path: path.stat().st_size for path in self._files.paths if path.is_file()}
        for mapping in mappings if self._files.options["driver"] != "raw" else ():
            name, path, member_bytes = self._files.file_at(mapping.depth, mapping.start)
            end = member_bytes or sizes.get(path)
            if (
                mapping.data
                and mapping.offset is not None
                and end is not None
                and mapping.offset + mapping.length > end
            ):
                return f"the disk {name} ends too early"
        return ""

    @contextlib.asynccontextmanager
    async def _export(self) -> AsyncIterator[Callable[[int, int], Awaitable[bytes]]]:
        """Run qemu-nbd, and yield a function that reads from it. qemu-nbd exits when its only client is gone."""
        with tempfile.TemporaryDirectory(prefix="plasma-") as directory, socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"{directory}/nbd")
            listener.listen()
            reader, writer = await streams.connect_unix(f"{directory}/nbd")
            server = await asyncio.create_subprocess_exec(
                *("sh", "-c", _ACTIVATE, "sh", *self._command("qemu-nbd", "--read-only")),
                env=self._qemu.full_environment(),
                stdin=listener.fileno(),
                stderr=subprocess.PIPE,
                start_new_session=True,
            )

        async def stop() -> str:
            with contextlib.suppress(ProcessLookupError):
                server.kill()
            return (await server.communicate())[1].decode(errors="replace")

        async def exchange(request: bytes, reply_bytes: int) -> bytes:
            try:
                writer.write(request)
                async with asyncio.timeout(_READ_S):
                    return await reader.readexactly(reply_bytes)
            except (OSError, EOFError) as error:
                raise self._unreadable(await stop() or "qemu-nbd does not answer") from error

        async def read(offset: int, length: int) -> bytes:
            reply = await exchange(
                wire.REQUEST.pack(wire.REQUEST_MAGIC, 0, wire.READ, 0, offset, length), wire.REPLY.size
            )
            if any(reply[4:8]):
                raise self._unreadable(f"the data at offset {offset} is damaged")
            return await exchange(b"", length)

        try:
            await exchange(_NBD_HANDSHAKE, _NBD_HANDSHAKE_REPLY_BYTES)
            yield read
        finally:
            await stop()
            writer.close()


def _find_tools() -> Qemu:
    """Find qemu-img and qemu-nbd. A workstation that imports VMs need not have the emulator."""
    if program := shutil.which("qemu-img"):
        qemu = Qemu(system=Path(program), img=Path(program), version=())
    else:
        qemu = find_qemu()
    if qemu.img is None or not qemu.img.with_name("qemu-nbd").exists():
        raise SourceError("an import needs qemu-img and qemu-nbd", hint="on Debian: apt-get install qemu-utils")
    return qemu
