"""RBD images through the C interface of librbd. All calls block, and raise `CephError`."""

import contextlib
import ctypes
import errno
from collections.abc import Iterator
from ctypes import byref, c_char_p, c_int, c_int64, c_size_t, c_uint64, c_void_p, create_string_buffer
from typing import Final

from plasmacloud.vmc.storage.rbd.disk_record import RbdImage
from plasmacloud.vmc.storage.rbd.librados import Ceph, client_address, ignoring, load_library

_FEATURES: Final = 1 | 4 | 8 | 16 | 32  # layering, exclusive-lock, object-map, fast-diff and deep-flatten
_MAX_WATCHERS: Final = 1024


class _Watcher(ctypes.Structure):
    _fields_ = (("address", c_char_p), ("id", c_int64), ("cookie", c_uint64))


def library() -> ctypes.CDLL:
    return load_library("librbd.so.1")


def create_namespace(ceph: Ceph) -> None:
    """Create the pool's namespace unless it exists."""
    name, exists = ceph.config.namespace.encode(), ctypes.c_bool()
    ceph.call("list RBD namespaces", library().rbd_namespace_exists, ceph.context(""), name, byref(exists))
    if not exists:
        with ignoring(errno.EEXIST):
            ceph.call("create an RBD namespace", library().rbd_namespace_create, ceph.context(""), name)


def create_image(ceph: Ceph, name: str, size_bytes: int) -> None:
    arguments = ceph.context(), name.encode(), c_uint64(size_bytes), c_uint64(_FEATURES), byref(c_int())
    ceph.call(f"create the RBD image {name}", library().rbd_create2, *arguments)


def remove_image(ceph: Ceph, name: str, namespace: str | None = None) -> None:
    with ignoring(errno.ENOENT):
        ceph.call(f"delete the RBD image {name}", library().rbd_remove, ceph.context(namespace), name.encode())


@contextlib.contextmanager
def open_image(ceph: Ceph, name: str, namespace: str | None = None, *, read_only: bool = False) -> Iterator["Image"]:
    """Open an image, by default in the pool's namespace. No call on it may outlast the block."""
    handle, function = c_void_p(), library().rbd_open_read_only if read_only else library().rbd_open
    with ceph.in_use():
        ceph.call(f"open the RBD image {name}", function, ceph.context(namespace), name.encode(), byref(handle), None)
        try:
            yield Image(ceph, handle, name, ceph.config.namespace if namespace is None else namespace)
        finally:
            library().rbd_close(handle)


class Image:
    """An image that `open_image` has opened."""

    def __init__(self, ceph: Ceph, handle: c_void_p, name: str, namespace: str) -> None:
        self._ceph, self._handle, self._name, self._namespace = ceph, handle, name, namespace

    def _call(self, action: str, function: str, *arguments: object) -> int:
        return self._ceph.call(f"{action} the RBD image {self._name}", library()[function], self._handle, *arguments)

    def _text(self, function: str) -> str:
        text = create_string_buffer(4096)
        self._call("inspect", function, text, c_size_t(len(text)))
        return text.value.decode()

    def size(self) -> int:
        size = c_uint64()
        self._call("inspect", "rbd_get_size", byref(size))
        return size.value

    def describe(self) -> RbdImage:
        """Return the image's entry for a `DiskRecord`, without parents."""
        return RbdImage(
            namespace=self._namespace,
            name=self._name,
            id=self._text("rbd_get_id"),
            size_bytes=self.size(),
            data_prefix=self._text("rbd_get_block_name_prefix"),
            data_pool=self._ceph.pool_name(self._call("inspect", "rbd_get_data_pool_id")),
        )

    def read(self, offset: int, count: int) -> bytes:
        buffer = create_string_buffer(count)
        return ctypes.string_at(buffer, self._call("read", "rbd_read", c_uint64(offset), c_size_t(count), buffer))

    def write(self, offset: int, data: bytes) -> None:
        self._call("write to", "rbd_write", c_uint64(offset), c_size_t(len(data)), data)

    def watchers(self) -> set[str]:
        """Return the addresses of the clients that have the image open for writing, and were recently heard from."""
        watchers, count = (_Watcher * _MAX_WATCHERS)(), c_size_t(_MAX_WATCHERS)
        self._call("list the watchers of", "rbd_watchers_list", watchers, byref(count))
        try:
            return {client_address(watcher.address.decode()) for watcher in watchers[: count.value]}
        finally:
            library().rbd_watchers_list_cleanup(watchers, count)
