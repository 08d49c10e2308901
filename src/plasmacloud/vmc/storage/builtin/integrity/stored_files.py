"""Finds the snapshots and images of a server with their checksums, and their copies on other servers.

Each server repairs only its own files. It asks the others through the private NBD option `wire.OPT_STORED_FILE`, which
guests cannot use. A server answers only if its file has the same version and size.
"""

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import sync_directory, write_durably
from plasmacloud.vmc.model.scrubs import ScrubSubject
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, crc_path
from plasmacloud.vmc.storage.builtin.files.damage_log import DamageLog
from plasmacloud.vmc.storage.builtin.files.old_checksums import OldChecksums, old_checksum_path
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.builtin.files.sharing_copy import SharingCopy
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles, volume_of_file
from plasmacloud.vmc.storage.builtin.files.upload_link import is_taken
from plasmacloud.vmc.storage.builtin.integrity.stored_file import Question, StoredFile, acceptance_path
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, Range, joined, read_at
from plasmacloud.vmc.storage.shared.images.image_files import STORED, image_at, stored_images
from plasmacloud.vmc.storage.shared.images.pipeline import Batch, Piece, read_steps
from plasmacloud.vmc.storage.shared.images.volume_io import CopyProgress
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.tls import PoolTls


class StoredFiles:
    """The files below a pool's ``directory``. ``peers`` returns the addresses of the other servers that respond.

    Methods block unless they are coroutines, and raise ``OSError``.
    """

    def __init__(self, directory: Path, tls: PoolTls | None = None, peers: Callable[[], Iterable[str]] = tuple) -> None:
        self.damage: dict[ScrubSubject, DamageLog] = {}
        self._images = directory / "images"
        self._requirement = directory / "checksums-required"
        self._snapshots = SnapshotFiles(directory)
        self._tls = tls or PoolTls()
        self._peers = peers

    def scan(self) -> dict[ScrubSubject, os.stat_result]:
        """Return all files, and forget the damage of those that are gone."""
        files = {}
        for path in self._paths():
            with contextlib.suppress(OSError if path.is_symlink() else FileNotFoundError):  # Its drive may have failed.
                files[self._subject_of(path)] = path.stat()
        for subject in self.damage.copy().keys() - files.keys():
            self.damage.pop(subject, None)
        return files

    def _paths(self) -> list[Path]:
        volumes = [it for it in self._snapshots.directory.glob("*/*.raw") if not (it.parent.suffix or is_taken(it))]
        return [*volumes, *(image.path for image in stored_images(self._images))]

    def require_checksums(self) -> None:
        """Accept the files that lack checksums at the first call. Any later file without them has lost them.

        Releases before 0.6.0 computed checksums late or never.
        """
        if not self._requirement.exists():
            for path in self._paths():
                if not (os.path.exists(crc_path(path)) or OldChecksums(old_checksum_path(path), None).regions()):
                    with contextlib.suppress(FileNotFoundError):  # The file was deleted meanwhile.
                        acceptance_path(path).touch()
                        sync_directory(path.parent)
            write_durably(self._requirement, b"")

    def path(self, subject: ScrubSubject) -> Path:
        with contextlib.suppress(ConfigError):
            if subject.kind == "snapshot":
                return self._snapshots.path(subject.name, subject.volume)
        for image in stored_images(self._images) if subject.kind == "image" else ():
            if image.path.name == subject.name:
                return image.path
        raise FileNotFoundError(errno.ENOENT, f"there is no {subject}")

    def damage_of(self, subject: ScrubSubject) -> DamageLog:
        return self.damage.setdefault(subject, DamageLog(self.path(subject)))

    async def clone(self, path: Path, target: Path, size_bytes: int, progress: CopyProgress) -> None:
        """Copy a file durably with its checksums. Known bad blocks are refused if the source or target is an image."""

        def begin() -> SharingCopy:
            with self.open(path) as file:
                return SharingCopy(target, file.size_bytes)

        def steps() -> Iterator[Piece | None]:
            with self.open(path) as file:
                yield from file.clone(copy, read, strict=STORED in (path.parent.parent.name, target.parent.parent.name))

        async def batches() -> AsyncIterator[Batch]:
            reported_bytes = 0
            async for batch in read_steps(steps()):
                yield batch
                progress.total_bytes = max(1, read.total_bytes)
                progress.advance(read.done_bytes - reported_bytes)
                reported_bytes = read.done_bytes

        copy, read = (
            await asyncio.to_thread(begin),
            CopyProgress(),
        )  # The callback of ``progress`` needs the event loop.
        await copy.fill(batches())
        await asyncio.to_thread(copy.finish, size_bytes)

    async def admit(self, path: Path) -> None:
        """Give checksums to a synced file that another program has just written."""
        file, crcs = await asyncio.to_thread(lambda: (SharedFile(path), CrcFile(crc_path(path), create=True)))
        ranges = file.data_ranges((status := os.fstat(file.fileno())).st_size)

        def step() -> bool:
            if extent := next(ranges, None):
                crcs.copy_in(extent[0], block_crcs(read_at(file.fileno(), *extent)))
            else:
                crcs.seal(status, {})
                sync_directory(path.parent)
            return bool(extent)

        while await asyncio.to_thread(step):
            pass

    @contextlib.contextmanager
    def open(self, path: Path, *, only_version: str | None = None) -> Iterator[StoredFile]:
        """Open the file of a snapshot or an image. No thread may use it after the block has ended."""
        subject = self._subject_of(path)
        with path.open("rb", buffering=0) as file:
            image, size_bytes = image_at(path), os.fstat(file.fileno()).st_size
            if image and size_bytes != image.size_bytes:
                raise OSError(errno.EIO, f"the file of the image {path.name} is truncated or was overwritten")
            identity = Question(subject, image.version if image else path.parent.name, size_bytes)
            if only_version not in (None, identity.version):
                raise FileNotFoundError(errno.ENOENT, f"this server has another version of the {subject}")
            damage = self.damage.setdefault(subject, DamageLog(path))
            yield StoredFile(identity, file.fileno(), path, damage, self._peers, self._tls, self._requirement.exists)

    def convert(self, subject: ScrubSubject) -> Iterator[int]:
        with self.open(self.path(subject)) as file:
            yield from file.convert()
            file.find_bad_blocks()  # This lists them again after a restart.

    def find_bad_blocks(self, path: Path) -> dict[int, bytes]:
        with self.open(path) as file:
            return file.find_bad_blocks()

    def bad_ranges(self, paths: Mapping[str, Path]) -> dict[str, list[Range]]:
        """Return the value of `Snapshot.bad_ranges` for these volumes."""
        blocks = {name: self.find_bad_blocks(path) for name, path in paths.items()}
        return {
            name: joined((it * BLOCK_BYTES, BLOCK_BYTES) for it in bad)[:100] for name, bad in blocks.items() if bad
        }

    def extents(self, path: Path) -> Iterator[Range]:
        """Yield the ranges of a file that are allocated, or that hold data according to its checksums."""
        with self.open(path) as file:
            yield from file.extents()

    def read_blocks(self, path: Path, offset: int, length: int) -> tuple[bytes, bytes]:
        """Return blocks of a file with their CRCs. They are bad only if no server can repair them."""
        with self.open(path) as file:
            return file.read_blocks(offset, length)

    def read(self, path: Path, offset: int, length: int) -> bytes:
        """Return a verified range of a file. Damage is repaired, or else it is an error."""
        with self.open(path) as file:
            return file.read(offset, length)

    def respond(self, payload: bytes) -> bytes:
        """Answer another server's question, with nil if this server has no such file. This does not raise."""
        with contextlib.suppress(OSError, ValueError, OverflowError, msgspec.MsgspecError):
            question = msgspec.msgpack.decode(payload, type=Question)
            with self.open(self.path(question.subject), only_version=question.version) as file:
                if file.size_bytes == question.size_bytes:
                    return wire.encode(file.answer(question))
        return wire.encode(None)

    def _subject_of(self, path: Path) -> ScrubSubject:
        if image_at(path):
            return ScrubSubject("image", path.name)
        return ScrubSubject("snapshot", path.parent.name, volume_of_file(path))
