"""A connection to Ceph through the C interface of librados.

Ceph's Python bindings exist only for a distribution's own interpreter, and its tools take too long to start for a
failover. The library is installed wherever QEMU can use RBD. All calls block, and may come from any thread.
"""

import contextlib
import ctypes
import errno
import functools
import hashlib
import json
import os
import re
import threading
from collections.abc import Iterator
from ctypes import byref, c_char_p, c_int, c_size_t, c_uint64, c_void_p, create_string_buffer
from typing import Any, Final, NamedTuple

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.vmc.model.ceph_pools import CephPool

INSTALL_HINT: Final = "on Debian: apt-get install qemu-block-extra"
TIMEOUT_S: Final = 10
PERMANENT_S: Final = 10 * 365 * 86400
"""How long a client stays blocklisted. After Ceph's default of one hour, a frozen client could write again."""
CLIENT_OPTIONS: Final = {
    "keyring": "/dev/null",
    "log_file": "",
    "admin_socket": "",
    "rbd_cache": "false",
    "rbd_plugins": "",
    "rbd_blocklist_on_break_lock": "true",
    "rbd_blocklist_expire_seconds": str(PERMANENT_S),
}
"""The options of every client. They override those in the monitors' configuration database."""

_DIGEST: Final = b"plasmacloud.digest"
_EQUAL, _EXCLUSIVE = 1, 1
_ADDRESS: Final = re.compile(r"(\[[0-9a-f:.]+\]|\d+(\.\d+){3}):\d+/\d+")
_REASONS: Final = {
    errno.ETIMEDOUT: "Ceph does not respond",
    errno.ESHUTDOWN: "this client is blocklisted",
    errno.EDQUOT: "the Ceph pool has reached its quota",
    errno.ENOSPC: "Ceph is full",
}


class CephError(PlasmaError):
    """A call has failed with the error number ``errno``. After a timeout, its outcome is unknown."""

    def __init__(self, number: int, action: str, detail: str = "") -> None:
        super().__init__(f"cannot {action}: {detail or _REASONS.get(number) or os.strerror(number)}")
        self.errno = number


class Locker(NamedTuple):
    """The holder of a lock on an object."""

    client: bytes
    cookie: bytes
    address: str


@functools.cache
def load_library(name: str) -> ctypes.CDLL:
    """Load one of Ceph's libraries. Raises `ConfigError`."""
    try:
        return ctypes.CDLL(name)
    except OSError as error:
        raise ConfigError(f"Ceph's library {name} is not installed; {INSTALL_HINT}") from error


def client_address(text: str) -> str:
    """Return ``IP:PORT/NONCE``, which identifies one client, from any of the forms in which Ceph prints it."""
    if (address := _ADDRESS.search(text)) is None:
        raise CephError(errno.EINVAL, f"parse the client address {text!r}")
    return address[0]


class Ceph:
    """One client, with an address of its own. Methods raise `CephError`."""

    def __init__(self, config: CephPool, timeout_s: int = TIMEOUT_S) -> None:
        self.config = config
        self._library = library = load_library("librados.so.2")
        self._handle = c_void_p()
        self._contexts: dict[str, c_void_p] = {}
        self._lock = threading.Lock()
        self._users = 0
        self._is_closed = self._has_timed_out = False
        self.call("create a Ceph client", library.rados_create, byref(self._handle), config.user.encode())
        timeouts = {"client_mount_timeout": TIMEOUT_S, "rados_mon_op_timeout": TIMEOUT_S}
        own = {"key": config.key, "err_to_stderr": "false", "log_to_stderr": "false", "rados_osd_op_timeout": timeout_s}
        try:
            for name, value in {**config.client_options, **CLIENT_OPTIONS, **timeouts, **own}.items():
                library.rados_conf_set(self._handle, name.encode(), str(value).encode())  # Ceph ignores unknown ones.
            self.call(f"connect to Ceph as client.{config.user}", library.rados_connect, self._handle)
            self.address = self._read_address()
            self.context()
        except BaseException:
            self.close()
            raise

    @property
    def may_still_write(self) -> bool:
        """Whether a call is running, an image is open, or a request that timed out may yet be executed."""
        return bool(self._users) or self._has_timed_out

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Keep the library's handles valid, even if another thread calls `close`."""
        with self._lock:
            if self._is_closed:
                raise CephError(errno.ENOTCONN, "use Ceph", "the connection is closed")
            self._users += 1
        try:
            yield
        finally:
            self._end_use()

    def _end_use(self) -> None:
        with self._lock:
            self._users -= 1
            is_last = self._is_closed and not self._users
        if is_last:
            for context in self._contexts.values():
                self._library.rados_ioctx_destroy(context)
            self._library.rados_shutdown(self._handle)

    def close(self) -> None:
        """Refuse further calls, and disconnect once the running ones have ended."""
        with contextlib.suppress(CephError), self.in_use():
            self._is_closed = True

    def call(self, action: str, function: Any, *arguments: object) -> int:
        """Call a function that returns a negative error number on failure. Wrap 64-bit arguments in their C types."""
        with self.in_use():
            result: int = function(*arguments)
            if result == -errno.ETIMEDOUT:
                self._has_timed_out = True
        if result < 0:
            raise CephError(-result, action)
        return result

    def context(self, namespace: str | None = None) -> c_void_p:
        """Return the I/O context of a namespace, by default the pool's own."""
        namespace = self.config.namespace if namespace is None else namespace
        with self.in_use():
            if namespace not in self._contexts:
                context, pool, library = c_void_p(), self.config.ceph_pool, self._library
                action = f"open the Ceph pool {pool!r}"
                self.call(action, library.rados_ioctx_create, self._handle, pool.encode(), byref(context))
                library.rados_ioctx_set_namespace(context, namespace.encode())
                library.rados_set_pool_full_try(context)  # A full pool then allows deletions, and fails other writes.
                if self._contexts.setdefault(namespace, context) is not context:
                    library.rados_ioctx_destroy(context)
            return self._contexts[namespace]

    def command(self, prefix: str, **arguments: object) -> Any:
        """Run a command on the monitors, and return the first JSON value of its output, or None."""
        request = c_char_p(json.dumps({"prefix": prefix, "format": "json", **arguments}).encode())
        output, output_size, status, status_size = c_void_p(), c_size_t(), c_void_p(), c_size_t()
        results = map(byref, (output, output_size, status, status_size))
        with self.in_use():
            result = self._library.rados_mon_command(
                self._handle, byref(request), c_size_t(1), None, c_size_t(0), *results
            )
        text, detail = self._take(output, output_size.value), self._take(status, status_size.value)
        if result < 0:
            raise CephError(-result, f"run `ceph {prefix}`", "" if result == -errno.ETIMEDOUT else detail)
        return json.JSONDecoder().raw_decode(text)[0] if text else None

    def wait_for_latest_map(self) -> None:
        """Make OSDs serve this client's next requests only once they have the monitors' current OSD map."""
        self.call("read Ceph's OSD map", self._library.rados_wait_for_latest_osdmap, self._handle)

    def option(self, name: str) -> str:
        """Return a setting of this client, which may come from the monitors' configuration database."""
        value, get = create_string_buffer(4096), self._library.rados_conf_get
        self.call(f"read Ceph's setting {name}", get, self._handle, name.encode(), value, c_size_t(len(value)))
        return value.value.decode()

    def pool_name(self, pool_id: int) -> str:
        name, lookup = create_string_buffer(4096), self._library.rados_pool_reverse_lookup
        self.call("look up a Ceph pool", lookup, self._handle, ctypes.c_int64(pool_id), name, c_size_t(len(name)))
        return name.value.decode()

    def read(self, name: str) -> bytes | None:
        """Read a small object at once, or return None if it does not exist."""
        context, buffer = self.context(), create_string_buffer(1 << 16)
        with ignoring(errno.ENOENT):
            while True:
                arguments = context, name.encode(), buffer, c_size_t(len(buffer)), c_uint64(0)
                if (count := self.call("read from Ceph", self._library.rados_read, *arguments)) < len(buffer):
                    return buffer.raw[:count]
                buffer = create_string_buffer(4 * count)
        return None

    def compare_and_swap(self, name: str, before: bytes | None, after: bytes) -> bool:
        """Replace an object if it is still as `read` returned it, and return whether it was."""
        library = self._library
        library.rados_create_write_op.restype = c_void_p
        operation = c_void_p(library.rados_create_write_op())
        try:
            if before is None:
                library.rados_write_op_create(operation, _EXCLUSIVE, None)
            else:
                library.rados_write_op_cmpxattr(operation, _DIGEST, _EQUAL, *_digest(before))
            library.rados_write_op_write_full(operation, after, c_size_t(len(after)))
            library.rados_write_op_setxattr(operation, _DIGEST, *_digest(after))
            arguments = operation, self.context(), name.encode(), None, 0
            self.call("write to Ceph", library.rados_write_op_operate, *arguments)
        except CephError as error:
            if error.errno in (errno.ECANCELED, errno.EEXIST):
                return False
            raise
        finally:
            library.rados_release_write_op(operation)
        return True

    def remove(self, name: str, namespace: str | None = None) -> None:
        with ignoring(errno.ENOENT):
            self.call("delete an object in Ceph", self._library.rados_remove, self.context(namespace), name.encode())

    def notify(self, namespace: str, name: str, timeout_s: int) -> None:
        """Send an empty notification to an object's watchers, and wait a limited time for all of them to handle it."""
        reply, size = c_void_p(), c_size_t()
        arguments = self.context(namespace), name.encode(), None, 0, c_uint64(timeout_s * 1000)
        with self.in_use():
            result = self._library.rados_notify2(*arguments, byref(reply), byref(size))
        self._library.rados_buffer_free(reply)
        was_sent = result == -errno.ETIMEDOUT and size.value  # The OSD lists the watchers that did not answer.
        if result < 0 and not was_sent:
            raise CephError(-result, "notify the clients of an image")

    def lockers(self, namespace: str, name: str, lock: str) -> list[Locker]:
        """Return the holders of a lock on an object."""
        buffers = [create_string_buffer(4096) for _ in ("tag", *Locker._fields)]
        outputs = [part for buffer in buffers for part in (buffer, byref(c_size_t(len(buffer))))]
        arguments = self.context(namespace), name.encode(), lock.encode(), byref(c_int()), *outputs
        count = self.call("list the locks of an image", self._library.rados_list_lockers, *arguments)
        rows = zip(*(buffer.raw.split(b"\0")[:count] for buffer in buffers[1:]), strict=True)
        return [Locker(client, cookie, client_address(address.decode())) for client, cookie, address in rows]

    def break_lock(self, namespace: str, name: str, lock: str, locker: Locker) -> None:
        arguments = self.context(namespace), name.encode(), lock.encode(), locker.client, locker.cookie
        self.call("break the lock of an image", self._library.rados_break_lock, *arguments)

    def _read_address(self) -> str:
        text = c_void_p()
        self.call("read the client's address", self._library.rados_getaddrs, self._handle, byref(text))
        return client_address(self._take(text, -1))

    def _take(self, buffer: c_void_p, size: int) -> str:
        """Return the text in a buffer that the library has allocated, and free the buffer."""
        text = ctypes.string_at(buffer, size) if buffer.value else b""
        self._library.rados_buffer_free(buffer)
        return text.decode(errors="replace").strip()


class ignoring(contextlib.AbstractContextManager[object]):
    """Suppress a `CephError` that has one of these error numbers."""

    def __init__(self, *numbers: int) -> None:
        self._numbers = numbers

    def __exit__(self, _kind: object, error: object, _traceback: object) -> bool:
        return isinstance(error, CephError) and error.errno in self._numbers


def _digest(content: bytes) -> tuple[bytes, c_size_t]:
    digest = hashlib.sha256(content).hexdigest().encode()
    return digest, c_size_t(len(digest))
