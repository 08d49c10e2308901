"""A firmware state volume that is an RBD image. Its client is registered for the guest's fence, as QEMU's are."""

import concurrent.futures
import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from plasmacloud.vmc.storage.shared.ceph.client_ledger import note_client
from plasmacloud.vmc.storage.shared.ceph.disk_record import Fenced, read_record, register_guest
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, CephError
from plasmacloud.vmc.storage.shared.ceph.librbd import Image
from plasmacloud.vmc.storage.shared.ceph.owned_images import open_owned
from plasmacloud.vmc.storage.shared.ceph.pool_files import read_config
from plasmacloud.vmc.storage.shared.workers import spawn

_CHECK_EVERY_S: Final = 0.2

T = TypeVar("T")


class RbdStateVolume:
    """One volume. ``waiting`` is called while Ceph does not respond. Methods raise `PlasmaError` and `OSError`.

    Requests never time out, because an abandoned write could arrive after a later one.
    """

    def __init__(self, directory: Path, disk: str, volume: str, waiting: Callable[[], None]) -> None:
        self._directory, self._disk, self._volume, self._waiting = directory, disk, volume, waiting
        self._ceph: Ceph | None = None
        self._opened = contextlib.ExitStack()
        self._image: Image

    def open(self, generation: int) -> None:
        """Open the image, or open it again after an error. Raises `Fenced` unless the generation is open."""
        self._call(lambda: self._open(generation))

    def read(self, offset: int, count: int) -> bytes:
        return self._call(lambda: self._image.read(offset, count))

    def write(self, offset: int, data: bytes) -> None:
        self._call(lambda: self._image.write(offset, data))

    def flush(self) -> None:
        self._call(self._image.flush)

    def close(self) -> None:
        """Disconnect. No other call may be running."""
        self._opened.close()
        if self._ceph is not None:
            self._ceph.close()
        self._ceph = None

    def _open(self, generation: int) -> None:
        self._opened.close()
        ceph = self._ceph = self._ceph or Ceph(read_config(self._directory), timeout_s=0)
        try:
            register_guest(ceph, self._disk, generation, [ceph.address])
        except CephError as error:
            if error.errno == errno.ESHUTDOWN:  # Only a new client gets a new address.
                self.close()
            raise
        note_client(self._directory, ceph.address, os.getpid())
        if (entry := read_record(ceph, self._disk).volumes.get(self._volume)) is None:
            raise Fenced(f"the disk {self._disk} has no volume {self._volume}")
        self._image = self._opened.enter_context(open_owned(ceph, entry))
        self._image.refresh_clients()

    def _call(self, function: Callable[[], T]) -> T:
        result: concurrent.futures.Future[T] = concurrent.futures.Future()

        def run() -> None:
            try:
                result.set_result(function())
            except Exception as error:  # noqa: BLE001 - the waiting thread raises it
                result.set_exception(error)

        spawn(run)
        while not concurrent.futures.wait([result], _CHECK_EVERY_S).done:
            self._waiting()
        return result.result()
