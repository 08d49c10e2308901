"""The Unix socket through which guests reach a storage server on their own machine, without TCP and TLS.

The files are in the host's data directory, where only the host's user can create or replace them::

    local-disks/ADDRESS-HASH.sock   the socket of the storage server that advertises this address
    local-disks/VM-UUID.gN.USER     a symbolic link to the UUID of the VM whose QEMU runs under this user ID

The kernel tells the server the user ID of each client, and the link takes the place of the guest's certificate: it
gives access to the exports of that VM only.
"""

import contextlib
import hashlib
import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

DIRECTORY: Final = "local-disks"
_PEER_CREDENTIALS: Final = struct.Struct("iII")


def create_directory(data_dir: Path) -> None:
    """Create the directory, for which the storage server waits. Raises ``OSError``."""
    (data_dir / DIRECTORY).mkdir(mode=0o711, exist_ok=True)
    (data_dir / DIRECTORY).chmod(0o711)


def socket_path(address: str) -> str:
    """Return the path of a server's socket, relative to the host's data directory."""
    return f"{DIRECTORY}/{hashlib.sha256(address.encode()).hexdigest()[:16]}.sock"


def listen(data_dir: Path, address: str) -> socket.socket:
    """Replace the socket of the server at ``address``. Raises ``OSError``."""
    with contextlib.ExitStack() as on_failure, _short_path(data_dir, address) as path:
        server = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        path.unlink(missing_ok=True)
        server.bind(str(path))
        path.chmod(0o666)
        server.listen(socket.SOMAXCONN)
        on_failure.pop_all()
    return server


def admit_guest(data_dir: Path, address: str, run_stem: str, user: int, uuid: str) -> str:
    """Let a VM's user open its exports, and return `socket_path`. Return "" if the guest must use the network."""
    try:
        with _short_path(data_dir, address) as path, socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            probe.connect(str(path))
        if _guests_of(data_dir, user) - {uuid}:  # User IDs are hashes, so two VMs may share one.
            return ""
        with contextlib.suppress(FileExistsError):
            (data_dir / DIRECTORY / f"{run_stem}.{user}").symlink_to(uuid)
    except OSError:
        return ""
    return socket_path(address)


def guest_of_connection(data_dir: Path, connection: socket.socket) -> str:
    """Return the UUID of the VM whose QEMU has connected. Raises ``OSError``, also for any other client."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    _, user, _ = _PEER_CREDENTIALS.unpack(credentials)
    if len(guests := _guests_of(data_dir, user)) != 1:
        raise PermissionError(f"user {user} does not belong to a guest of this host")
    return guests.pop()


def _guests_of(data_dir: Path, user: int) -> set[str]:
    guests = set()
    for link in (data_dir / DIRECTORY).iterdir():
        if link.suffix == f".{user}":
            with contextlib.suppress(FileNotFoundError):  # It belonged to a generation that has just ended.
                guests.add(str(link.readlink()))
    return guests


@contextlib.contextmanager
def _short_path(data_dir: Path, address: str) -> Iterator[Path]:
    """Yield a name for the socket that fits the limit of 107 bytes."""
    descriptor = os.open(data_dir, os.O_PATH | os.O_DIRECTORY)
    try:
        yield Path(f"/proc/self/fd/{descriptor}") / socket_path(address)
    finally:
        os.close(descriptor)
