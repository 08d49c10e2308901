"""Finds the snapshots and images of a server with their checksums, and their copies on other servers.

Each server repairs only its own files. It asks the others through the private NBD option `wire.OPT_STORED_FILE`, which
guests cannot use. A server answers only if its file has the same version and size.
"""

import contextlib
import errno
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.scrubs import ScrubSubject
from plasmacloud.vmc.storage.builtin.files.checksum_file import SNAPSHOT_IDENTITY, SUFFIX, ChecksumFile
from plasmacloud.vmc.storage.builtin.files.damage_log import DamageLog
from plasmacloud.vmc.storage.builtin.files.image_versions import read_versions
from plasmacloud.vmc.storage.builtin.files.snapshot_files import SnapshotFiles, volume_of_file
from plasmacloud.vmc.storage.builtin.integrity.stored_file import Question, StoredFile
from plasmacloud.vmc.storage.shared.chunks import Range, region_chunks, runs
from plasmacloud.vmc.storage.shared.images.formats import image_of_file
from plasmacloud.vmc.storage.shared.nbd import wire
from plasmacloud.vmc.storage.shared.tls import PoolTls

_READ_BEFORE_CLONE_BYTES: Final = 4 << 30
"""A file with less data is read before it is cloned, because other servers can then still repair it."""


class StoredFiles:
    """The files below a pool's ``directory``. ``peers`` returns the addresses of the other servers that respond.

    Methods block, and raise ``OSError``.
    """

    def __init__(self, directory: Path, tls: PoolTls | None = None, peers: Callable[[], Iterable[str]] = tuple) -> None:
        self.damage: dict[ScrubSubject, DamageLog] = {}
        self._images = directory / "images"
        self._image_checksums = directory / "image-checksums"
        self._snapshots = SnapshotFiles(directory)
        self._tls = tls or PoolTls()
        self._peers = peers

    def scan(self) -> dict[ScrubSubject, os.stat_result]:
        """Return all files, and forget the checksums and the damage of those that are gone."""
        versions, files = read_versions(self._images), {}
        images = [path for path in self._images.glob("[!.]*") if image_of_file(path.name) in versions]
        snapshots = [path for path in self._snapshots.directory.glob("*/*.raw") if not path.parent.suffix]
        for path in (*snapshots, *images):
            with contextlib.suppress(OSError if path.is_symlink() else FileNotFoundError):  # Its drive may have failed.
                files[self._subject_of(path)] = path.stat()
        for path in self._image_checksums.glob(f"*{SUFFIX}"):
            if not (self._images / path.stem).exists():
                path.unlink(missing_ok=True)
        for subject in self.damage.copy().keys() - files.keys():
            self.damage.pop(subject, None)
        return files

    def path(self, subject: ScrubSubject) -> Path:
        with contextlib.suppress(ConfigError):
            if subject.kind == "snapshot":
                return self._snapshots.path(subject.name, subject.volume)
        if subject.kind == "image" and "/" not in subject.name and not subject.name.startswith("."):
            return self._images / subject.name
        raise FileNotFoundError(errno.ENOENT, f"there is no {subject}")

    def damage_of(self, subject: ScrubSubject) -> DamageLog:
        return self.damage.setdefault(subject, DamageLog(self.path(subject)))

    def checksums_for_clone(self, path: Path, status: os.stat_result) -> ChecksumFile | None:
        """Return the checksums of a file that was reflinked with this ``status``, or None if it should be read."""
        if status.st_blocks * 512 <= _READ_BEFORE_CLONE_BYTES or self.damage_of(self._subject_of(path)).unrepaired:
            return None
        _, checksums = self._identify(path, status)
        checksums.pin()
        now = path.stat()
        return checksums if (now.st_ino, now.st_mtime_ns) == (status.st_ino, status.st_mtime_ns) else None

    @contextlib.contextmanager
    def open(self, path: Path, *, only_version: str | None = None) -> Iterator[StoredFile]:
        """Open the file of a snapshot or an image. No thread may use it after the block has ended."""
        subject = self._subject_of(path)
        with path.open("rb", buffering=0) as file:
            status = os.fstat(file.fileno())
            version, checksums = self._identify(path, status)
            if only_version not in (None, version):
                raise FileNotFoundError(errno.ENOENT, f"this server has another version of the {subject}")
            identity, peers = Question(subject, version, status.st_size), self._peers if version else tuple
            damage = self.damage.setdefault(subject, DamageLog(path))
            yield StoredFile(identity, file.fileno(), status, checksums, damage, peers, self._tls)

    def extents(self, path: Path) -> list[Range]:
        """Return the ranges of a file that hold data, or that should."""
        with self.open(path) as file:
            return [run for region in file.regions() for run in runs(file.data_chunks(region), file.size_bytes)]

    def read(self, path: Path, offset: int, length: int) -> bytes:
        """Return a verified range of a file. Damage is repaired, or else it is an error."""
        with self.open(path) as file:
            return file.read(offset, length)

    def respond(self, payload: bytes) -> bytes:
        """Answer another server's question, with nil if this server has no such file. This does not raise."""
        with contextlib.suppress(OSError, ValueError, OverflowError, msgspec.MsgspecError):
            question = msgspec.msgpack.decode(payload, type=Question)
            with self.open(self.path(question.subject), only_version=question.version) as file:
                chunks = region_chunks(question.region, file.size_bytes)
                if file.size_bytes == question.size_bytes and question.chunk is not None:
                    return wire.encode(file.read_chunk(question.chunk))
                if file.size_bytes == question.size_bytes:
                    file.update(question.region)
                    return wire.encode(file.checksums(chunks))
        return wire.encode(None)

    def _identify(self, path: Path, status: os.stat_result) -> tuple[str, ChecksumFile]:
        """Return a file's version, which is empty for an image that was just copied in, and its checksums."""
        if path.parent != self._images:
            return path.parent.name, ChecksumFile(path.with_suffix(SUFFIX), SNAPSHOT_IDENTITY)
        local = read_versions(self._images).get(image_of_file(path.name))
        if local is not None and local.is_truncated(status):
            raise OSError(errno.EIO, f"the file of the image {path.name} is truncated")
        is_known = local is not None and (local.size_bytes, local.mtime_ns) == (status.st_size, status.st_mtime_ns)
        with contextlib.suppress(OSError):
            self._image_checksums.mkdir(exist_ok=True)
        identity = f"{status.st_ino} {status.st_mtime_ns}".encode()
        checksums = ChecksumFile(self._image_checksums / (path.name + SUFFIX), identity)
        return local.version if local is not None and is_known else "", checksums

    def _subject_of(self, path: Path) -> ScrubSubject:
        if path.parent == self._images:
            return ScrubSubject("image", path.name)
        return ScrubSubject("snapshot", path.parent.name, volume_of_file(path))
