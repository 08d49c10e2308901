"""Gives a running QEMU the CA of its migration target without writing to a disk.

QEMU loads credentials only from a directory, but a guest must be able to leave a host whose system disk is stalled,
full or read-only. So QEMU is started with an empty memory file, and a directory is prepared in which the CA is a link
to that file. The agent fills it when the target is known.
"""

import os
from pathlib import Path
from typing import Final

DESCRIPTOR: Final = 690
NAME: Final = "migration-ca"
SUBDIRECTORY: Final = "migration"


def prepare_directory(credentials: Path) -> None:
    """Create `SUBDIRECTORY` in a directory of client credentials, with the same key pair. Raises `OSError`."""
    directory = credentials / SUBDIRECTORY
    directory.mkdir()
    directory.chmod(credentials.stat().st_mode)
    (directory / "ca-cert.pem").symlink_to(f"/proc/self/fd/{DESCRIPTOR}")
    for name in ("client-cert.pem", "client-key.pem"):
        (directory / name).symlink_to(f"../{name}")


def provide(pid: int, certificate: str) -> None:
    """Fill the memory file of a QEMU process. Raises `OSError` if it has none."""
    pinned = os.open(f"/proc/{pid}/fd/{DESCRIPTOR}", os.O_PATH)
    try:
        file = Path(f"/proc/self/fd/{pinned}")
        if str(file.readlink()) != f"/memfd:{NAME} (deleted)":  # A compromised QEMU could put any file there.
            raise FileNotFoundError(f"process {pid} has no memory file for a CA")
        file.write_text(certificate)
    finally:
        os.close(pinned)
