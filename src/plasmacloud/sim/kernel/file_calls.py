"""The substitutes for the file functions of `os`, `fcntl`, `io` and `shutil`, on the drives of the calling process."""

import contextlib
import ctypes
import errno
import fcntl
import io
import os
import shutil
import stat
import struct
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

from plasmacloud.sim.kernel.descriptors import Descriptor, lookup, os_error
from plasmacloud.sim.kernel.drive import EPOCH_NS, PAGE_BYTES, Inode
from plasmacloud.sim.kernel.threads import current_process
from plasmacloud.sim.runtime.clock import NS_PER_S

_FICLONERANGE = 0x4020940D
_UNCACHED_SHARE = 0.1
_DESCRIPTORS = "/proc/self/fd/"
_OPEN_FLAGS = {"r": 0, "w": os.O_CREAT | os.O_TRUNC, "x": os.O_CREAT | os.O_EXCL, "a": os.O_CREAT | os.O_APPEND}

Name = str | os.PathLike[str]


class _OpenFile(Descriptor):
    def __init__(self, inode: Inode, flags: int) -> None:
        super().__init__(current_process())
        self.inode, self.flags, self.position = inode, flags, 0
        inode.drive.reference(inode, opens=1)

    def _release(self) -> None:
        self.inode.locks.pop(self, None)
        self.inode.unlocked.notify()
        self.inode.drive.reference(self.inode, opens=-1)


# Names


def _resolve(path: Name, *, follow: bool) -> tuple[Inode, str, Inode | None]:
    """Return the directory, the name and the inode, if any, of a path."""
    text, directory, name = os.path.normpath(path), current_process().machine.drive.root, ""
    if text.startswith(_DESCRIPTORS):
        number, _, text = text.removeprefix(_DESCRIPTORS).partition("/")
        directory = find(int(number))
    inode: Inode | None = directory
    names = [each for each in text.split("/") if each]
    for depth, name in enumerate(names, 1):
        if inode is None or not stat.S_ISDIR(inode.mode):
            raise os_error(errno.ENOTDIR if inode else errno.ENOENT, path)
        directory, inode = inode, inode.entries.get(name)
        if inode and inode.target and (follow or depth < len(names)):
            return _resolve(Path("/", *names[: depth - 1], inode.target, *names[depth:]), follow=follow)
    return directory, name, inode


def find(file: Name | int, *, follow: bool = True) -> Inode:
    if isinstance(file, int):
        return lookup(file, _OpenFile).inode
    if (inode := _resolve(file, follow=follow)[2]) is None:
        raise os_error(errno.ENOENT, file)
    return inode


def _check_same_drive(one: Inode, other: Inode) -> None:
    if one.drive is not other.drive:
        raise os_error(errno.EXDEV)


def make_node(path: Name, mode: int, inode: Inode | None = None) -> Inode:
    directory, name, present = _resolve(path, follow=False)
    if present is not None:
        raise os_error(errno.EEXIST, path)
    inode = inode or Inode(directory.drive, mode)
    _check_same_drive(inode, directory)
    directory.drive.set_entries((directory, name, inode))
    return inode


def _open(path: Name, flags: int, mode: int = 0o777) -> int:
    directory, name, inode = _resolve(path, follow=True)
    if flags & os.O_TMPFILE == os.O_TMPFILE:
        inode = Inode(find(path).drive, stat.S_IFREG | mode)
    elif inode is None:
        if not flags & os.O_CREAT:
            raise os_error(errno.ENOENT, path)
        inode = Inode(directory.drive, stat.S_IFREG | mode)
        directory.drive.set_entries((directory, name, inode))
    elif flags & os.O_EXCL:
        raise os_error(errno.EEXIST, path)
    elif flags & os.O_TRUNC:
        inode.truncate(0)
    return _OpenFile(inode, flags).number


def _remove(path: Name) -> None:
    if find(path, follow=False).entries:
        raise os_error(errno.ENOTEMPTY, path)
    directory, name, _ = _resolve(path, follow=False)
    directory.drive.set_entries((directory, name, None))


def _remove_tree(path: Name, ignore_errors: bool = False, **_handlers: object) -> None:
    with contextlib.suppress(*[OSError] * ignore_errors):
        for name in list(find(path, follow=False).entries):
            _remove_tree(Path(path, name))
        _remove(path)


def _rename(source: Name, target: Name) -> None:
    inode, (directory, name, replaced) = find(source, follow=False), _resolve(target, follow=False)
    _check_same_drive(inode, directory)
    if replaced is not None and replaced.entries:
        raise os_error(errno.ENOTEMPTY, target)
    inode.drive.set_entries((*_resolve(source, follow=False)[:2], None), (directory, name, inode))


def _symlink(target: Name, path: Name, _is_directory: bool = False) -> None:
    make_node(path, stat.S_IFLNK | 0o777).target = os.fspath(target)


def _readlink(path: Name) -> str:
    if not (target := find(path, follow=False).target):
        raise os_error(errno.EINVAL, path)
    return target


class _DirectoryEntry:
    def __init__(self, directory: Name, name: str, inode: Inode) -> None:
        self.name, self.path, self._inode = name, f"{os.fspath(directory).rstrip('/')}/{name}", inode

    def __fspath__(self) -> str:
        return self.path

    def stat(self, **options: bool) -> SimpleNamespace:
        return _stat(self.path, **options)

    def is_dir(self, **_options: bool) -> bool:
        return stat.S_ISDIR(self._inode.mode)

    def is_file(self, **_options: bool) -> bool:
        return stat.S_ISREG(self._inode.mode)

    def is_symlink(self) -> bool:
        return bool(self._inode.target)


class _Listing(Iterator[_DirectoryEntry]):
    def __init__(self, path: Name) -> None:
        self._entries = iter([_DirectoryEntry(path, *each) for each in find(path).entries.items()])

    def __next__(self) -> _DirectoryEntry:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        pass


# Metadata


def _stat(file: Name | int, *, follow_symlinks: bool = True) -> SimpleNamespace:
    inode = find(file, follow=follow_symlinks)
    return SimpleNamespace(
        st_mode=inode.mode,
        st_ino=inode.number,
        st_dev=inode.drive.device,
        st_rdev=0,
        st_blksize=PAGE_BYTES,
        st_uid=0,
        st_gid=0,
        st_nlink=inode.links,
        st_size=inode.cached.size_bytes,
        st_blocks=len(inode.cached.pages) * PAGE_BYTES // 512,
        **dict.fromkeys(("st_atime", "st_mtime", "st_ctime"), inode.modified_ns / NS_PER_S),
        **dict.fromkeys(("st_atime_ns", "st_mtime_ns", "st_ctime_ns"), inode.modified_ns),
    )


def _statvfs(file: Name | int) -> os.statvfs_result:
    drive = find(file).drive
    total, free = drive.capacity_bytes // PAGE_BYTES, drive.free_bytes() // PAGE_BYTES
    return os.statvfs_result((PAGE_BYTES, PAGE_BYTES, total, free, free, total, total, total, 0, 255))


def _utime(file: Name | int, times: tuple[float, float] | None = None, *, ns: tuple[int, int] | None = None) -> None:
    inode = find(file)
    inode.modified_ns = ns[1] if ns else int(times[1] * NS_PER_S) if times else EPOCH_NS + inode.drive.world.now_ns


def _getxattr(file: Name | int, name: str) -> bytes:
    if (value := find(file).attributes.get(name)) is None:
        raise os_error(errno.ENODATA)
    return value


def _setxattr(file: Name | int, name: str, value: bytes) -> None:
    find(file).attributes = {**find(file).attributes, name: value}


def _flock(file: Any, operation: int) -> None:
    opened = lookup(file if isinstance(file, int) else file.fileno(), _OpenFile)
    inode, is_exclusive = opened.inode, bool(operation & fcntl.LOCK_EX)
    inode.locks.pop(opened, None)
    inode.unlocked.notify()
    if not operation & fcntl.LOCK_UN:
        rivals = inode.locks.keys() if is_exclusive else inode.locks.values()
        if not inode.unlocked.wait_for(lambda: not any(rivals), 0 if operation & fcntl.LOCK_NB else None):
            raise os_error(errno.EAGAIN)
        inode.locks[opened] = is_exclusive


def _ignore(*_arguments: object, **_options: object) -> None:
    """Accept an owner, permissions or one of QEMU's range locks, none of which is simulated."""


# Data


def _access(operation: str, file: Name | int) -> Inode:
    inode = find(file)
    inode.drive.access(operation, inode)
    return inode


def _pread(descriptor: int, length: int, offset: int) -> bytes:
    return _access("read", descriptor).read(offset, length)


def _preadv(descriptor: int, buffers: Sequence[memoryview], offset: int, flags: int = 0) -> int:
    (buffer,), inode = buffers, find(descriptor) if flags & os.RWF_NOWAIT else _access("read", descriptor)
    if flags & os.RWF_NOWAIT and (inode.drive.fails or inode.drive.rng.random() < _UNCACHED_SHARE):
        raise os_error(errno.EAGAIN)
    data = inode.read(offset, len(buffer), is_direct=bool(lookup(descriptor, _OpenFile).flags & os.O_DIRECT))
    buffer[: len(data)] = data
    return len(data)


def _pwrite(descriptor: int, data: bytes | memoryview, offset: int) -> int:
    if data:
        _access("write", descriptor).write(offset, bytes(data))
    return len(data)


def _read(descriptor: int, length: int) -> bytes:
    """Read from the position. The product reads only small files in this way, so they count as cached."""
    file = lookup(descriptor, _OpenFile)
    data = file.inode.read(file.position, length)
    file.position += len(data)
    return data


def _write(descriptor: int, data: bytes | memoryview) -> int:
    file = lookup(descriptor, _OpenFile)
    offset = file.inode.cached.size_bytes if file.flags & os.O_APPEND else file.position
    file.position = offset + _pwrite(descriptor, data, offset)
    return len(data)


def _lseek(descriptor: int, offset: int, whence: int) -> int:
    file = lookup(descriptor, _OpenFile)
    pages, size_bytes, number = file.inode.cached.pages, file.inode.cached.size_bytes, offset // PAGE_BYTES
    if whence not in (os.SEEK_DATA, os.SEEK_HOLE):
        file.position = offset + (0, file.position, size_bytes)[whence]
        return file.position
    while whence == os.SEEK_HOLE and number in pages:
        number += 1
    if whence == os.SEEK_DATA and number not in pages:
        number = min(filter(number.__lt__, pages), default=-1)
    if offset >= size_bytes or number < 0:
        raise os_error(errno.ENXIO)
    file.position = min(size_bytes, max(offset, number * PAGE_BYTES))
    return file.position


def _advise(descriptor: int, _offset: int, _length: int, advice: int) -> None:
    if advice == os.POSIX_FADV_DONTNEED:
        find(descriptor).evict()


def _allocate(descriptor: int, offset: int, length: int) -> None:
    inode = _access("write", descriptor)
    holes = set(range(offset // PAGE_BYTES, -(-(offset + length) // PAGE_BYTES))) - inode.cached.pages.keys()
    inode.change(max(offset + length, inode.cached.size_bytes), dict.fromkeys(sorted(holes), bytes(PAGE_BYTES)))


def punch_hole(descriptor: int, _mode: int, start: ctypes.c_int64, length: ctypes.c_int64) -> int:
    """Stand in for the C library's ``fallocate``."""
    inode = _access("write", descriptor)
    inode.erase(start.value, start.value + length.value, inode.cached.size_bytes)
    return 0


def _ioctl(descriptor: int, request: int, argument: bytes) -> None:
    if request != _FICLONERANGE or not find(descriptor).drive.has_reflinks:
        raise os_error(errno.EOPNOTSUPP)
    number, offset, length, _ = struct.unpack("qQQQ", argument)
    source, target = find(number), _access("write", descriptor)
    _check_same_drive(source, target)
    end = offset + length if length else source.cached.size_bytes
    if end > source.cached.size_bytes or offset % PAGE_BYTES or (end % PAGE_BYTES and end < source.cached.size_bytes):
        raise os_error(errno.EINVAL)
    numbers = source.allocated(offset, end) + target.allocated(offset, end)
    target.change(max(end, target.cached.size_bytes), {each: source.cached.pages.get(each) for each in numbers})


class _RawFile(io.RawIOBase):
    def __init__(self, descriptor: int, name: object, *, closes: bool) -> None:
        self.name, self._file, self._closes = name, lookup(descriptor, _OpenFile), closes

    def fileno(self) -> int:
        if self.closed:
            raise ValueError("I/O operation on closed file")
        return self._file.number

    def seekable(self) -> bool:
        return True

    readable = writable = seekable

    def readinto(self, buffer: Any) -> int:
        data = _read(self.fileno(), len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def write(self, data: Any) -> int:
        return _write(self.fileno(), data)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return _lseek(self.fileno(), offset, whence)

    def truncate(self, size: int | None = None) -> int:
        size = self.tell() if size is None else size
        _access("write", self.fileno()).truncate(size)
        return size

    def close(self) -> None:
        super().close()
        if self._closes:
            self._file.close()


def open_stream(
    file: Name | int,
    mode: str = "r",
    buffering: int = -1,
    encoding: str | None = None,
    errors: str | None = None,
    newline: str | None = None,
    closefd: bool = True,
    opener: Callable[[Name, int], int] | None = None,
) -> io.IOBase:
    descriptor = file if isinstance(file, int) else (opener or _open)(file, _OPEN_FLAGS[mode.strip("bt+")])
    raw = _RawFile(descriptor, file, closes=closefd)
    if buffering == 0:
        return raw
    buffered = io.BufferedRandom(raw)
    return buffered if "b" in mode else io.TextIOWrapper(buffered, encoding, errors, newline)


SUBSTITUTES: dict[object, dict[str, Callable[..., object]]] = {
    os: {
        "open": _open,
        "close": lambda descriptor: lookup(descriptor, Descriptor).close(),
        "mkdir": lambda path, mode=0o777: make_node(path, stat.S_IFDIR | mode),
        "link": lambda source, path: make_node(path, 0, find(source)),
        "symlink": _symlink,
        "readlink": _readlink,
        "scandir": _Listing,
        "listdir": lambda path: list(find(path).entries),
        "access": lambda path, _mode: Path(path).exists(),
        "lstat": lambda path: _stat(path, follow_symlinks=False),
        "utime": _utime,
        "getxattr": _getxattr,
        "setxattr": _setxattr,
        "read": _read,
        "pread": _pread,
        "preadv": _preadv,
        "write": _write,
        "pwrite": _pwrite,
        "lseek": _lseek,
        "posix_fadvise": _advise,
        "posix_fallocate": _allocate,
        "fsync": lambda descriptor: find(descriptor).drive.sync(find(descriptor), metadata=True),
        "fdatasync": lambda descriptor: find(descriptor).drive.sync(find(descriptor), metadata=False),
        **dict.fromkeys(("truncate", "ftruncate"), lambda file, size: _access("write", file).truncate(size)),
        **dict.fromkeys(("stat", "fstat"), _stat),
        **dict.fromkeys(("statvfs", "fstatvfs"), _statvfs),
        **dict.fromkeys(("rename", "replace"), _rename),
        **dict.fromkeys(("unlink", "remove", "rmdir"), _remove),
        **dict.fromkeys(("chmod", "fchmod", "chown", "fchown"), _ignore),
    },
    fcntl: {"flock": _flock, "ioctl": _ioctl, "fcntl": _ignore},
    shutil: {"rmtree": _remove_tree},
}
