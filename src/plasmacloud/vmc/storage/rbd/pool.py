"""What the parts of an RBD pool's server share."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from plasmacloud.base.address import Address
from plasmacloud.base.tls import ServerTls
from plasmacloud.client import Client
from plasmacloud.vmc.model.ceph_pools import CephPool
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.rbd.librados import Ceph
from plasmacloud.vmc.storage.tls import PoolTls

if TYPE_CHECKING:
    from plasmacloud.vmc.storage.rbd.disk import RbdDisk


@dataclass(kw_only=True)
class RbdPool:
    client: Client
    config: CephPool
    ceph: Ceph
    """The shared connection. No fence covers it, so it must not open the image of a disk for writing."""
    server: str
    """The `DiskServer.name` of this server."""
    directory: Path
    qemu: Qemu
    listen: Address
    """Where to accept image requests."""
    advertise: Address
    tls: PoolTls = field(default_factory=PoolTls)
    server_tls: ServerTls | None = None
    disks: dict[str, "RbdDisk"] = field(default_factory=dict)
    """The disks that this server has taken over as their primary, by name."""
    changed: Callable[[str], None] = lambda _disk: None
    """Called with a disk whose record has changed."""

    def disk_named(self, name: str) -> "RbdDisk | None":
        """Return a disk if this server is its primary."""
        return self.disks.get(name)
