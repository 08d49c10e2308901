"""The definition of a pool whose disks are RBD images in a Ceph cluster."""

from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.vmc.model.storage_records import DEFAULT_OVERCOMMIT

CEPH_POOLS: Final = store_keys.VMC + "ceph-pools/v1/"
"""The prefix of each pool's `CephPool`. It is outside the prefix of the other records, because these contain a key."""
CEPH_CHECKS: Final = store_keys.VMC + "ceph-checks/v1/"
"""The prefix of the keys ``ID/HOST``. Each has the problem that a host found with a candidate, or is empty."""
CEPH_CANDIDATES: Final = CEPH_POOLS + "candidates/"
"""The prefix of the definitions that hosts only check, by a random ID and on the lease of the command that asks."""
CANNOT_CREATE_USERS: Final = "the key cannot create Ceph users"
"""The problem that a host reports for a plain ``profile rbd`` key, unless the candidate has `CephPool.shared_key`."""
FULL_POOL_REMEDY: Final = (
    "a guest that waits for space blocks the deletion of its snapshots, "
    "so give the Ceph pool more space or run `plasma vm stop --force` for that VM"
)
"""librbd passes a deletion to the owner of the image's lock, which first waits for its own writes."""


class CephPool(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a host needs to use a Ceph pool. No file in ``/etc/ceph`` is read."""

    name: str
    ceph_pool: str
    user: str  # without the prefix ``client.``
    key: str
    options: dict[str, str]  # client options, such as ``mon_host``
    overcommit: float = DEFAULT_OVERCOMMIT
    image_port: int = 0  # where each host accepts image requests; 0 for any free port
    takeover: str = ""  # ``STORE-ID:NONCE`` lets that store take the namespace from another cluster, once
    shared_key: bool = False  # guests use this key, and so are not confined to their own images

    def __repr__(self) -> str:
        return f"CephPool({self.name!r})"  # The key must not reach a log.

    @property
    def client_options(self) -> dict[str, str]:
        """The options with which clients connect. Ceph itself prefers ``crc``, which does not encrypt."""
        return {"ms_client_mode": "secure crc", **self.options}

    @property
    def namespace(self) -> str:
        """The RADOS namespace of all images and objects that this pool creates."""
        return f"plasma-{self.name}"


class Admission(msgspec.Struct, frozen=True, kw_only=True):
    """An agent's request to let the QEMU process ``pid`` write to an image. See `vmc.storage.rbd.guest_socket`."""

    disk: str
    generation: int
    namespace: str
    image: str
    pid: int


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to either half of an `Admission`."""

    problem: str = ""
    key: str = ""
    options: dict[str, str] = {}
