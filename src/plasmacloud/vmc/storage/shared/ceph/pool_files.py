"""The directory that a host keeps for each Ceph pool. Only the host's own user can enter it.

::

    ceph/POOL/pool.json     the `CephPool`, with its key
    ceph/POOL/server.sock   where the pool's server answers the agent; see `guest_socket`
    ceph/POOL/grants.sock   where it answers the keeper; see `rbd.grants`
    ceph/POOL/close.sock    where the agent asks before a running guest closes an image; see `close_guard`
    ceph/POOL/clients/      the local Ceph clients; see `client_ledger`
"""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.files.durable_file import create_directory_durably, write_durably
from plasmacloud.vmc.model.ceph_pools import CephPool

CONFIG: Final = "pool.json"


def pool_directory(data_dir: Path, pool: str) -> Path:
    return data_dir / "ceph" / pool


def socket_name(pool: str, name: str = "server") -> str:
    """Return the path of one of the server's sockets, relative to the host's data directory."""
    return str(pool_directory(Path(), pool) / f"{name}.sock")


def read_config(directory: Path) -> CephPool:
    """Return the pool's definition. Raises `OSError`."""
    return msgspec.json.decode((directory / CONFIG).read_bytes(), type=CephPool)


def write_config(directory: Path, config: CephPool) -> None:
    """Store the pool's definition. Raises `OSError`."""
    create_directory_durably(directory, mode=0o700)
    write_durably(directory / CONFIG, msgspec.json.encode(config))
