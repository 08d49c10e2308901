"""Presents the file systems of a backup as one tree, whose top directory has an entry for each.

Symbolic links are shown but never followed, because their targets refer to the guest's own mount points.
"""

import asyncio
import bisect
import contextlib
import errno
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Final, NamedTuple, TypeVar

from msgspec.structs import replace

from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.files import protocol
from plasmacloud.backup.files.appliance import Appliance, running_appliance
from plasmacloud.backup.files.disks import BackupDisks
from plasmacloud.backup.files.entries import (
    PAGE_ENTRIES,
    Failure,
    FileEntry,
    FileListing,
    Kind,
    NoSuchPath,
    Record,
    Unreadable,
    is_name,
    join_path,
    to_text,
)
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.records import Backup
from plasmacloud.base.errors import ConfigError, StorageError

T = TypeVar("T")

_KINDS: Final[dict[int, Kind]] = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "link"}
_READABLE: Final = ("ext2", "ext3", "ext4", "xfs", "btrfs", "ntfs", "vfat", "exfat")
_ATTACH: Final = "attach the disk to a VM instead"
_PROBLEMS: Final = {
    "": "it has no known file system",
    "swap": "it is swap space",
    "crypto_LUKS": f"it is encrypted with LUKS; {_ATTACH}",
    "BitLocker": f"it is encrypted with BitLocker; {_ATTACH}",
    "LVM2_member": "it is a physical volume of LVM; the logical volumes of complete groups are listed as lvm.*",
    "linux_raid_member": "it is part of a RAID array; the arrays that can be started are listed as raid.*",
}
_MOST_PATH_BYTES: Final = 4000
"""The appliance cannot open longer paths. This also ends the walk of a corrupt directory that contains itself."""
_REPARSE_POINT: Final = b"unsupported reparse "
"""ntfs-3g shows a file that Windows has deduplicated or compacted as a link with this text."""


class _Step(NamedTuple):
    """An entry that a fetch has yet to yield, or a ``page`` of the names in that directory.

    A page is described only when its turn comes, because a directory may have millions of entries.
    """

    inside: bytes
    entry: FileEntry
    page: list[bytes] | None = None


@contextlib.asynccontextmanager
async def browsing(
    place: BackupDestination, backup: Backup, key: bytes | None, source: str
) -> AsyncIterator["FileBrowser"]:
    """Boot an appliance on a backup of ``source``, such as ``vms/web1``. Raises `PlasmaError`."""
    async with (
        open_chunks(place, backup, key, source) as reader,
        contextlib.aclosing(BackupDisks(reader)) as disks,
        running_appliance(disks) as appliance,
    ):
        yield FileBrowser(appliance, disks, backup.name)


class FileBrowser:
    """The files of one backup. A path is a list of names. Calls may overlap, and raise `PlasmaError`."""

    def __init__(self, appliance: Appliance, disks: BackupDisks, backup: str) -> None:
        self._appliance, self._disks, self.backup = appliance, disks, backup
        self._volumes: dict[bytes, protocol.Volume] = {}
        for each in (each for each in appliance.volumes if each.content != "extended" and is_name(each.name)):
            self._volumes[each.name + (b"~%d" % len(self._volumes) if each.name in self._volumes else b"")] = each
        self._mounts: dict[bytes, asyncio.Task[bytes | StorageError]] = {}
        self._last_listed: tuple[bytes, list[bytes]] = (b"", [])
        self._boot_problem = disks.problem

    @property
    def is_usable(self) -> bool:
        return not (self._appliance.has_failed or self._disks.may_recover)

    async def listing(self, path: list[bytes], after: bytes = b"") -> FileListing:
        """Return a page of a directory's entries, beginning after a name, or the entry of a file."""
        if not path:
            entries, more = [self._volume_entry(name) for name in sorted(self._volumes) if name > after], False
        elif (entry := await self.find(path)).kind != "directory":
            entries, more = [entry], False
        else:
            names = await self._names(directory := await self._inside(path))
            first = bisect.bisect_right(names, after)
            entries = await self._describe(directory, names[first : first + PAGE_ENTRIES])
            more = first + PAGE_ENTRIES < len(names)
        return FileListing(backup=self.backup, path=join_path(path), entries=entries, more=more)

    async def find(self, path: list[bytes]) -> FileEntry:
        """Return the entry at a path, if it can be read."""
        if not path or path[0] not in self._volumes:
            hint = f"a path begins with one of: {', '.join(join_path([name]) for name in sorted(self._volumes))}"
            if not path:
                raise ConfigError("the file systems of a backup can be fetched only one at a time", hint=hint)
            raise NoSuchPath(f"{self.backup} has no file system {to_text(path[0])}", hint=hint)
        entry = self._volume_entry(path[0])
        for depth in range(1, len(path) + 1):
            if entry.problem:
                raise Unreadable(f"cannot read {join_path(path[:depth])}: {entry.problem}")
            if depth == len(path):
                break
            if entry.kind != "directory":
                what = f"a symbolic link to {entry.link}" if entry.kind == "link" else "not a directory"
                raise NoSuchPath(f"{join_path(path[:depth])} is {what}")
            directory = await self._inside(path[:depth])
            (entry,) = await self._describe(directory, [path[depth]])
            if entry.kind == "unknown" and path[depth] not in await self._names(directory):
                raise NoSuchPath(f"{self.backup} has no {join_path(path[: depth + 1])}")
        return entry

    async def fetch(self, path: list[bytes]) -> AsyncGenerator[Record, None]:
        """Yield a file, or a directory with all below it. What cannot be read is reported, and the rest continues."""
        entry = await self.find(path)
        waiting = [_Step(await self._inside(path), entry)]
        while waiting:
            inside, entry, page = waiting.pop()
            if page:
                waiting += reversed(await self._children(inside, entry, page))
                continue
            yield entry
            try:
                if entry.kind == "file":
                    async for data in self._content(inside, entry.size_bytes):
                        yield data
                elif entry.kind == "directory":
                    names = await self._names(inside)
                    starts = reversed(range(0, len(names), PAGE_ENTRIES))
                    waiting += [_Step(inside, entry, names[first : first + PAGE_ENTRIES]) for first in starts]
            except Unreadable as error:
                yield Failure(str(error))

    async def _children(self, inside: bytes, parent: FileEntry, names: list[bytes]) -> list[_Step]:
        try:
            entries = await self._describe(inside, names)
        except Unreadable as error:
            entries = [FileEntry(name=to_text(name), kind="unknown", problem=str(error)) for name in names]
        return [
            _Step(inside + b"/" + name, replace(entry, name=f"{parent.name}/{entry.name}"))
            for name, entry in zip(names, entries, strict=True)
        ]

    async def _content(self, inside: bytes, size_bytes: int) -> AsyncIterator[bytes]:
        offset = 0
        while offset < size_bytes:
            length = min(protocol.READ_BYTES, size_bytes - offset)
            if not 0 < len(data := await self._call(protocol.Read(inside, offset, length), bytes)) <= length:
                raise Unreadable(f"the file ends after {offset} of its {size_bytes} bytes")
            offset += len(data)
            yield data

    def _volume_entry(self, name: bytes) -> FileEntry:
        volume = self._volumes[name]
        content = to_text(volume.content.encode())
        problem = "" if content in _READABLE else _PROBLEMS.get(content, f"{content} is not supported; {_ATTACH}")
        if self._boot_problem and content in ("", "LVM2_member", "linux_raid_member"):
            problem = f"its content may be hidden, because {self._boot_problem}"
        return FileEntry(
            name=to_text(name),
            kind="unknown" if problem else "directory",
            size_bytes=volume.size_bytes,
            mode=0o700,
            file_system=content,
            problem=problem,
        )

    async def _inside(self, path: list[bytes]) -> bytes:
        """Return the appliance's path for a path, after mounting its file system."""
        if path[0] not in self._mounts:
            self._mounts[path[0]] = asyncio.create_task(self._mount(path[0], b"/%d" % len(self._mounts)))
        if isinstance(mounted := await asyncio.shield(self._mounts[path[0]]), StorageError):
            raise mounted
        return b"/".join([mounted, *path[1:]])

    async def _mount(self, name: bytes, directory: bytes) -> bytes | StorageError:
        volume = self._volumes[name]
        try:
            await self._call(protocol.Mount(volume.device, volume.content, directory), type(None))
        except Unreadable as error:
            return Unreadable(f"cannot mount {join_path([name])}: {error}", hint=f"try another backup, or {_ATTACH}")
        except StorageError as error:
            return error
        return directory

    async def _names(self, directory: bytes) -> list[bytes]:
        """Return the sorted names in a directory.

        ext4 skips some blocks of a directory that it cannot read, so no read may fail during the listing. The first
        attempt may fail in a read-ahead, which the second does not repeat.
        """
        if self._last_listed[0] == directory:
            return self._last_listed[1]
        if len(directory) > _MOST_PATH_BYTES:
            raise Unreadable("the path is too long")
        for _ in range(2):
            failures = self._disks.failures
            listed = await self._call(protocol.ListNames(directory), bytes)
            if self._disks.failures == failures:
                names = await asyncio.to_thread(_valid_names, listed)
                self._last_listed = directory, names
                return names
        raise Unreadable(self._disks.problem)

    async def _describe(self, directory: bytes, names: list[bytes]) -> list[FileEntry]:
        request = protocol.Describe(directory, names)
        statuses = await self._call(request, list[protocol.Status | None]) if names else []
        return [self._entry(name, status) for name, status in zip(names, statuses, strict=True)]

    def _entry(self, name: bytes, status: protocol.Status | None) -> FileEntry:
        if status is None or (stat.S_ISLNK(status.mode) and not status.link):
            return FileEntry(name=to_text(name), kind="unknown", problem=self._disks.problem or "its inode is corrupt")
        if status.link.startswith(_REPARSE_POINT):
            problem = f"Windows stores it in a form that Linux cannot read ({to_text(status.link)}); {_ATTACH}"
            return FileEntry(name=to_text(name), kind="unknown", problem=problem)
        kind = _KINDS.get(status.mode & 0o170000, "special")
        return FileEntry(
            name=to_text(name),
            kind=kind,
            size_bytes=max(0, status.size_bytes) if kind == "file" else 0,
            modified_s=status.modified_s,
            mode=status.mode & 0o7777,
            uid=status.uid,
            gid=status.gid,
            link=to_text(status.link),
        )

    async def _call(self, request: protocol.Request, kind: type[T]) -> T:
        failures = self._disks.failures
        try:
            return await self._appliance.call(request, kind)
        except OSError as error:
            is_of_backup = self._disks.failures > failures or (error.errno == errno.EIO and failures > 0)
            cause = os.strerror(error.errno) if error.errno else to_text(" ".join(str(error.strerror).split()).encode())
            raise Unreadable(self._disks.problem if is_of_backup else cause) from None
        finally:
            if self._disks.is_broken:
                raise StorageError(self._disks.problem, hint="try again when the destination works")


def _valid_names(listed: bytes) -> list[bytes]:
    """Return the distinct valid names in order. A sort blocks every thread, so the worker has already done its work."""
    return sorted(dict.fromkeys(filter(is_name, listed.split(b"\0"))))
