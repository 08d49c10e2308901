"""Finds the snapshots and images of a server with their checksums, and their copies on other servers.

Each server repairs only its own files. It asks the others through the private NBD option `wire.OPT_STORED_FILE`, which
guests cannot use. A server answers only if its file has the same version and size.
"""

import asyncio
import contextlib
import errno
import fcntl
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import sync_directory, write_durably
from plasmacloud.vmc.model.scrubs import ScrubSubject
from plasmacloud.vmc.storage.builtin.files.block_crcs import block_crcs
from plasmacloud.vmc.storage.builtin.files.crc_file import CrcFile, crc_path
from plasmacloud.vmc.storage.builtin.files.damage_log import DamageLog
from plasmacloud.vmc.storage.builtin.files.image_versions import read_versions
from plasmacloud.vmc.storage.builtin.files.old_checksums import OldChecksums, old_checksum_path
from plasmacloud.vmc.storage.builtin.files.shared_file import SharedFile
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles, volume_of_file
from plasmacloud.vmc.storage.builtin.integrity.stored_file import Question, StoredFile, accept_without_checksums
from plasmacloud.vmc.storage.shared.chunks import Range, read_at
from plasmacloud.vmc.storage.shared.images.formats import image_of_file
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
        versions, files = read_versions(self._images), {}
        images = [path for path in self._images.glob("[!.]*") if image_of_file(path.name) in versions]
        for path in (*self._snapshot_volumes(), *images):
            with contextlib.suppress(OSError if path.is_symlink() else FileNotFoundError):  # Its drive may have failed.
                files[self._subject_of(path)] = path.stat()
        for subject in self.damage.copy().keys() - files.keys():
            self.damage.pop(subject, None)
        return files

    def _snapshot_volumes(self) -> list[Path]:
        return [path for path in self._snapshots.directory.glob("*/*.raw") if not path.parent.suffix]

    def require_checksums(self) -> None:
        """Accept the files that lack checksums at the first call. Any later file without them has lost them.

        Releases before 0.6.0 computed checksums late or never.
        """
        if not self._requirement.exists():
            for path in (*self._snapshot_volumes(), *self._images.glob("[!.]*")):
                if not (self._has_crc_file(path) or OldChecksums(old_checksum_path(path), b"").regions()):
                    with contextlib.suppress(FileNotFoundError):  # The snapshot was deleted meanwhile.
                        accept_without_checksums(path)
            write_durably(self._requirement, b"")

    def _has_crc_file(self, path: Path) -> bool:
        """Return whether a file has checksums. An image's are outdated if an earlier release has replaced it."""
        if path.parent != self._images:
            return os.path.exists(crc_path(path))
        with contextlib.suppress(OSError):
            return CrcFile(crc_path(path), mode=os.O_RDONLY).header().closed_ns == path.stat().st_mtime_ns
        return False

    def path(self, subject: ScrubSubject) -> Path:
        with contextlib.suppress(ConfigError):
            if subject.kind == "snapshot":
                return self._snapshots.path(subject.name, subject.volume)
        if subject.kind == "image" and "/" not in subject.name and not subject.name.startswith("."):
            return self._images / subject.name
        raise FileNotFoundError(errno.ENOENT, f"there is no {subject}")

    def damage_of(self, subject: ScrubSubject) -> DamageLog:
        return self.damage.setdefault(subject, DamageLog(self.path(subject)))

    async def clone(self, path: Path, target: Path, size_bytes: int, progress: CopyProgress) -> None:
        """Copy a file durably with its checksums. Known bad blocks are refused if the source or target is an image."""

        def copy() -> Iterator[tuple[int, int]]:
            with self.open(path) as file:
                yield from file.clone(target, size_bytes, strict=self._images in (path.parent, target.parent))

        steps = copy()
        while step := await asyncio.to_thread(lambda: next(steps, None)):
            progress.total_bytes = max(1, step[1])
            progress.advance(step[0])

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
            fcntl.flock(file, fcntl.LOCK_SH)  # A repair changes the modification time for a moment.
            status = os.fstat(file.fileno())
            fcntl.flock(file, fcntl.LOCK_UN)
            version = self._version(path, status)
            if only_version not in (None, version):
                raise FileNotFoundError(errno.ENOENT, f"this server has another version of the {subject}")
            identity, peers = Question(subject, version, status.st_size), self._peers if version else tuple
            damage = self.damage.setdefault(subject, DamageLog(path))
            # An image that was just copied in gets its checksums together with its version.
            needs_checksums = self._requirement.exists if version else lambda: False
            yield StoredFile(identity, file.fileno(), status, path, damage, peers, self._tls, needs_checksums)

    def convert(self, subject: ScrubSubject) -> Iterator[int]:
        with self.open(self.path(subject)) as file:
            yield from file.convert()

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

    def _version(self, path: Path, status: os.stat_result) -> str:
        """Return a file's version, which is empty for an image that was just copied in."""
        if path.parent != self._images:
            return path.parent.name
        local = read_versions(self._images).get(image_of_file(path.name))
        if local is not None and local.is_truncated(status):
            raise OSError(errno.EIO, f"the file of the image {path.name} is truncated")
        is_known = local is not None and (local.size_bytes, local.mtime_ns) == (status.st_size, status.st_mtime_ns)
        return local.version if local is not None and is_known else ""

    def _subject_of(self, path: Path) -> ScrubSubject:
        if path.parent == self._images:
            return ScrubSubject("image", path.name)
        return ScrubSubject("snapshot", path.parent.name, volume_of_file(path))
