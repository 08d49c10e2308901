"""What the parts of an RBD pool's server share."""

import asyncio
from dataclasses import dataclass, field

from plasmacloud.base.address import Address
from plasmacloud.base.tls import ServerTls
from plasmacloud.client import Client
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.rbd.disk import PoolAccess, RbdDisk


@dataclass(kw_only=True)
class RbdPool(PoolAccess):
    client: Client
    qemu: Qemu
    listen: Address
    """Where to accept image requests."""
    advertise: Address
    server_tls: ServerTls | None = None
    disks: dict[str, RbdDisk] = field(default_factory=dict)
    """The disks that this server has taken over as their primary, by name."""

    def lock_of(self, disk: str) -> asyncio.Lock | None:
        """Return the `RbdDisk.lock` of a disk, or None if this server is not its primary."""
        return self.disks[disk].lock if disk in self.disks else None
