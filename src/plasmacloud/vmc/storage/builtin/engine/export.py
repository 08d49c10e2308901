"""An NBD export of a disk."""

import functools
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Protocol

from plasmacloud.vmc.model.live_restores import ARRIVALS
from plasmacloud.vmc.model.storage_records import volume_export_name
from plasmacloud.vmc.storage.builtin.engine.activity import Writer
from plasmacloud.vmc.storage.builtin.engine.arrivals import Arrivals
from plasmacloud.vmc.storage.builtin.engine.floor import Floor
from plasmacloud.vmc.storage.builtin.engine.group import VolumeGroup
from plasmacloud.vmc.storage.builtin.engine.volume import Volume


class Client(Writer, Protocol):
    """What an export knows of a connection to one of its volumes."""

    name: str
    number: int
    volume: Volume

    def cut(self) -> None: ...


class DiskExport:
    """The export of one generation to a host. Its volumes are NBD exports whose names begin with ``name``.

    With ``write_through``, every write is synced before it is acknowledged. ``guest`` is the UUID of the VM whose QEMU
    may open the export; otherwise only machines may. During a live restore, ``arrivals`` knows the missing blocks.
    ``on_idle`` is called in the thread of the last connection when that ends.
    """

    floor_share = 1.0

    def __init__(
        self,
        name: str,
        group: VolumeGroup,
        *,
        write_through: bool = False,
        guest: str | None = None,
        arrivals: Arrivals | None = None,
        on_idle: Callable[[], object] = int,
    ) -> None:
        self.name = name
        self.guest = guest
        self.group = group
        self.arrivals = arrivals
        self.write_through = write_through
        self.closed = False
        self.is_resyncing = False
        """Whether the writes come from a primary that has not finished its resync."""
        self._on_idle = on_idle
        self.connections: set[Client] = set()
        self._writers: dict[str, Client] = {}  # by volume: the newest connection that has written
        self._choosing_writer = threading.Lock()
        self._floors = defaultdict[Path, Floor](functools.partial(Floor, self.floor_share))

    def admit_writer(self, connection: Client) -> None:
        """Before a connection's first write, cut either it or the previous writer, whichever is older.

        A guest that reconnects repeats its unanswered writes and continues. The originals may still be queued on the
        old connection, and must not undo later writes. Replication links are ordered by `wire.Resize` instead.
        """
        if self.guest is not None:
            with self._choosing_writer:
                previous = self._writers.get(connection.name, connection)
                older, self._writers[connection.name] = sorted((previous, connection), key=lambda each: each.number)
                if previous is not connection:
                    older.cut()

    def disconnected(self, connection: Client) -> None:
        self.connections.discard(connection)
        if not (self.connections or self.closed):
            self._on_idle()

    def find(self, volume: str) -> Volume | None:
        """Return the volume that a client asks for. Raises ``OSError``."""
        # A guest that could write the map of a live restore could ask for another VM's backup.
        return None if volume == ARRIVALS else self.group.volumes.get(volume)

    def control(self, connection: Client, payload: bytes) -> Callable[[], object]:
        """Begin a control message, and return the rest of its work, which runs in another thread."""
        raise ConnectionError("hosts may not send control messages")

    def query(self, connection: Client, payload: bytes) -> Callable[[], object]:
        """Return the work that answers a primary's query, which runs in another thread."""
        raise ConnectionError("hosts may not send queries")

    def has_space_for(self, volume: Volume, offset: int, length: int) -> bool:
        """Return whether a write may take the space that it needs."""
        if self._floors[volume.path].admits(volume, offset, length):
            return True
        self.group.refused_at = time.monotonic()
        return False

    def failed(self, connection: Client) -> None:
        """React to a failed write. A guest's export does nothing, because the guest gets the error and retries."""

    def cut(self) -> None:
        """Disconnect all clients, so that no reply reaches them and no write begins. This does not block.

        A write that has begun may still be applied until `VolumeGroup.barrier` returns.
        """
        self.closed = True
        for connection in self.connections.copy():
            connection.cut()


def guest_volumes(exports: Iterable[DiskExport]) -> dict[str, str]:
    """Return the NBD names of the volumes that are open to guests, each with the UUID of its VM."""
    return {
        volume_export_name(export.name, volume): export.guest
        for export in exports
        if export.guest is not None and not export.closed
        for volume in export.group.volumes
        if volume != ARRIVALS
    }
