"""RBD images through the C interface of librbd. All calls block, and raise `CephError`."""

import contextlib
import ctypes
import errno
from collections.abc import Iterator
from ctypes import byref, c_char_p, c_int, c_int64, c_size_t, c_uint64, c_void_p, create_string_buffer
from typing import Final

from plasmacloud.vmc.storage.shared.ceph.disk_record import RbdImage
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, client_address, ignoring, load_library

_FEATURES: Final = 1 | 4 | 8 | 16 | 32  # layering, exclusive-lock, object-map, fast-diff and deep-flatten
_FAST_DIFF: Final = 16
_OPTION_FEATURES, _OPTION_CLONE_FORMAT = 1, 12
_MAX_WATCHERS: Final = 1024
_MAX_SNAPSHOTS: Final = 4096
_REFRESH_S: Final = 2
"""A frozen client of the image delays a refresh by this long."""
_ExtentCallback: Final = ctypes.CFUNCTYPE(c_int, c_uint64, c_size_t, c_int, c_void_p)


class _Watcher(ctypes.Structure):
    _fields_ = (("address", c_char_p), ("id", c_int64), ("cookie", c_uint64))


class _Snapshot(ctypes.Structure):
    _fields_ = (("id", c_uint64), ("size", c_uint64), ("name", c_char_p))


class _LinkedImage(ctypes.Structure):
    _fields_ = (
        ("pool_id", c_int64),
        ("pool", c_char_p),
        ("namespace", c_char_p),
        ("id", c_char_p),
        ("name", c_char_p),
        ("is_in_trash", ctypes.c_bool),
    )


class _ParentSnapshot(ctypes.Structure):
    _fields_ = (("id", c_uint64), ("kind", c_int), ("name", c_char_p))


class _GroupInfo(ctypes.Structure):
    _fields_ = (("name", c_char_p), ("pool_id", c_int64))


def library() -> ctypes.CDLL:
    return load_library("librbd.so.1")


def create_namespace(ceph: Ceph) -> None:
    """Create the pool's namespace unless it exists."""
    name, exists = ceph.config.namespace.encode(), ctypes.c_bool()
    ceph.call("list RBD namespaces", library().rbd_namespace_exists, ceph.context(""), name, byref(exists))
    if not exists.value:
        with ignoring(errno.EEXIST):
            ceph.call("create an RBD namespace", library().rbd_namespace_create, ceph.context(""), name)


def create_image(ceph: Ceph, name: str, size_bytes: int, namespace: str | None = None) -> None:
    arguments = ceph.context(namespace), name.encode(), c_uint64(size_bytes), c_uint64(_FEATURES), byref(c_int())
    ceph.call(f"create the RBD image {name}", library().rbd_create2, *arguments)


def clone_image(ceph: Ceph, parent: RbdImage, snapshot: str, name: str, namespace: str) -> None:
    """Create a copy-on-write clone. With clone format 2, Ceph itself keeps the parent for as long as it is needed."""
    source = ceph.context(parent.namespace), parent.name.encode(), snapshot.encode()
    target, options = (ceph.context(namespace), name.encode()), c_void_p()
    library().rbd_image_options_create(byref(options))
    try:
        library().rbd_image_options_set_uint64(options, _OPTION_FEATURES, c_uint64(_FEATURES))
        library().rbd_image_options_set_uint64(options, _OPTION_CLONE_FORMAT, c_uint64(2))
        ceph.call(f"clone the RBD image {parent.name}", library().rbd_clone3, *source, *target, options)
    finally:
        library().rbd_image_options_destroy(options)


def remove_image(ceph: Ceph, name: str, namespace: str | None = None) -> None:
    with ignoring(errno.ENOENT):
        ceph.call(f"delete the RBD image {name}", library().rbd_remove, ceph.context(namespace), name.encode())


def rename_image(ceph: Ceph, name: str, new_name: str, namespace: str) -> None:
    arguments = ceph.context(namespace), name.encode(), new_name.encode()
    ceph.call(f"rename the RBD image {name}", library().rbd_rename, *arguments)


def name_of_image(ceph: Ceph, image_id: str, namespace: str) -> str | None:
    """Return the name under which the namespace lists the image with this ID, or None if there is no such image."""
    handle, name, action = c_void_p(), create_string_buffer(4096), f"look up the RBD image with the ID {image_id}"
    with ceph.in_use(), ignoring(errno.ENOENT):
        arguments = ceph.context(namespace), image_id.encode(), byref(handle), None
        ceph.call(action, library().rbd_open_by_id_read_only, *arguments)
        try:
            ceph.call(action, library().rbd_get_name, handle, name, byref(c_size_t(len(name))))
            return name.value.decode(errors="replace")
        finally:
            library().rbd_close(handle)
    return None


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

    def _number(self, function: str) -> int:
        number = c_uint64()
        self._call("inspect", function, byref(number))
        return number.value

    def size(self) -> int:
        return self._number("rbd_get_size")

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

    def write_zeroes(self, offset: int, count: int) -> None:
        """Free a range of less than 2 GiB. Unlike a discard, this also zeroes its unaligned ends."""
        self._call("write to", "rbd_write_zeroes", c_uint64(offset), c_size_t(count), 0, 0)

    def flush(self) -> None:
        self._call("flush", "rbd_flush")

    def grow(self, size_bytes: int) -> None:
        if size_bytes > self.size():
            self._call("resize", "rbd_resize", c_uint64(size_bytes))

    def set_client_option(self, name: str, value: str) -> None:
        """Override an RBD option for every client that opens this image later."""
        self._call("configure", "rbd_metadata_set", f"conf_{name}".encode(), value.encode())

    def parent(self) -> tuple[str, str, str] | None:
        """Return the pool, the namespace and the ID of the image that this one is a clone of."""
        image, snapshot = _LinkedImage(), _ParentSnapshot()
        with ignoring(errno.ENOENT):
            self._call("inspect", "rbd_get_parent", byref(image), byref(snapshot))
            try:
                return image.pool.decode(), image.namespace.decode(), image.id.decode()
            finally:
                library().rbd_linked_image_spec_cleanup(byref(image))
                library().rbd_snap_spec_cleanup(byref(snapshot))
        return None

    def snapshots(self) -> dict[str, int]:
        """Return the number of each snapshot by name, including those of groups. Later ones have higher numbers."""
        entries = (_Snapshot * _MAX_SNAPSHOTS)()
        count = self._call("list the snapshots of", "rbd_snap_list", entries, byref(c_int(_MAX_SNAPSHOTS)))
        try:
            return {entry.name.decode(errors="replace"): entry.id for entry in entries[:count]}
        finally:
            library().rbd_snap_list_end(entries)

    def create_snapshot(self, name: str) -> None:
        self._call("take a snapshot of", "rbd_snap_create", name.encode())

    def remove_snapshot(self, name: str) -> None:
        with ignoring(errno.ENOENT):
            self._call(f"delete the snapshot {name} of", "rbd_snap_remove", name.encode())

    def select_snapshot(self, snap_id: int) -> None:
        """Make all further calls refer to a snapshot."""
        self._call("open a snapshot of", "rbd_snap_set_by_id", c_uint64(snap_id))

    def group(self) -> str:
        """Return the name of the image's group, or an empty string."""
        group, size = _GroupInfo(), c_size_t(ctypes.sizeof(_GroupInfo))
        self._call("inspect", "rbd_get_group", byref(group), size)
        try:
            return str(group.name.decode(errors="replace"))
        finally:
            library().rbd_group_info_cleanup(byref(group), size)

    def features(self) -> int:
        return self._number("rbd_get_features")

    def has_fast_diff(self) -> bool:
        """Return whether the image has an object map that tracks changes, and Ceph has not flagged it as invalid."""
        return bool(self.features() & _FAST_DIFF) and not self._number("rbd_get_flags")

    def written_objects(self, since: str = "") -> list[tuple[int, int]]:
        """Return the extents of the image's own objects, or of those written or discarded after a snapshot."""
        extents: list[tuple[int, int]] = []

        def collect(offset: int, length: int, _exists: int, _argument: object) -> int:
            extents.append((offset, length))
            return 0

        include_parent, whole_objects = 0, 1
        scope = since.encode() or None, c_uint64(0), c_uint64(self.size()), include_parent, whole_objects
        self._call("list the data of", "rbd_diff_iterate2", *scope, _ExtentCallback(collect), None)
        return extents

    def refresh_clients(self) -> None:
        """Make the image's writers read its header again before their next I/O. Call this when a guest has opened it.

        librbd reads the header before it watches it, and so misses a snapshot that is taken in between. The guest's
        writes would change the snapshot, and it can deadlock when it gives up the image's lock.
        """
        self._ceph.notify(self._namespace, f"rbd_header.{self._text('rbd_get_id')}", _REFRESH_S)

    def watchers(self) -> set[str]:
        """Return the addresses of the clients that have the image open for writing, and were recently heard from."""
        watchers, count = (_Watcher * _MAX_WATCHERS)(), c_size_t(_MAX_WATCHERS)
        self._call("list the watchers of", "rbd_watchers_list", watchers, byref(count))
        try:
            return {client_address(watcher.address.decode()) for watcher in watchers[: count.value]}
        finally:
            library().rbd_watchers_list_cleanup(watchers, count)


class Group:
    """Images of one namespace whose snapshots are taken at the same point in time."""

    def __init__(self, ceph: Ceph, name: str, namespace: str) -> None:
        self._ceph, self._name, self._context = ceph, name, ceph.context(namespace)

    def _call(self, action: str, function: str, *arguments: object) -> None:
        group = self._context, self._name.encode()
        self._ceph.call(f"{action} the RBD group {self._name}", library()[function], *group, *arguments)

    def create(self) -> None:
        with ignoring(errno.EEXIST):
            self._call("create", "rbd_group_create")

    def remove(self) -> None:
        """Delete the group and its snapshots, but not its images."""
        with ignoring(errno.ENOENT):
            self._call("delete", "rbd_group_remove")

    def add_image(self, image: RbdImage) -> None:
        member = self._ceph.context(image.namespace), image.name.encode()
        with ignoring(errno.EEXIST):
            self._call(f"add {image.name} to", "rbd_group_image_add", *member)

    def remove_image(self, image: RbdImage) -> None:
        with ignoring(errno.ENOENT):
            self._call(f"remove {image.name} from", "rbd_group_image_remove_by_id", self._context, image.id.encode())

    def create_snapshot(self, name: str) -> None:
        self._call("take a snapshot of", "rbd_group_snap_create", name.encode())

    def remove_snapshot(self, name: str) -> None:
        with ignoring(errno.ENOENT):
            self._call("delete a snapshot of", "rbd_group_snap_remove", name.encode())
