"""What the parts of an RBD pool's server share."""

from dataclasses import dataclass, field

from plasmacloud.base.address import Address
from plasmacloud.base.tls import ServerTls
from plasmacloud.client import Client
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.rbd.disk import PoolAccess, RbdDisk
from plasmacloud.vmc.storage.shared.tls import PoolTls


@dataclass(kw_only=True)
class RbdPool(PoolAccess):
    client: Client
    qemu: Qemu
    listen: Address
    """Where to accept image requests."""
    advertise: Address
    tls: PoolTls = field(default_factory=PoolTls)
    server_tls: ServerTls | None = None
    disks: dict[str, RbdDisk] = field(default_factory=dict)
    """The disks that this server has taken over as their primary, by name."""

    def disk_named(self, name: str) -> RbdDisk | None:
        """Return a disk if this server is its primary."""
        return self.disks.get(name)
