"""Remembers which local process each Ceph client belongs to, so that blocklist entries do not pile up.

An entry must last for as long as its client could wake up, and only the client's own machine knows when that ends.
A lost note is harmless: the entry then stays until `librados.PERMANENT_S` has passed.
"""

import contextlib
import errno
from collections.abc import Collection
from pathlib import Path
from typing import Final

from plasmacloud.base.boot_id import boot_id
from plasmacloud.vmc.storage.shared.ceph.fence import remove_from_blocklist
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, ignoring

AFTER_EXIT_S: Final = 86400.0
"""Requests of a process that has exited may still wait in the network or in an OSD."""


def note_client(directory: Path, address: str, pid: int) -> None:
    """Note the process of a registered client. ``directory`` is the pool's."""
    with contextlib.suppress(OSError):
        (directory / "clients").mkdir(exist_ok=True)
        (directory / "clients" / address.replace("/", "_")).symlink_to(f"{pid} {_identity(pid)}")


def forget_dead_clients(ceph: Ceph, directory: Path, listed: Collection[str], now_s: float) -> None:
    """Remove the entries of the ``listed`` clients whose process exited long ago. Raises `CephError` or `OSError`."""
    for note in list(directory.glob("clients/*")):
        address, _, exited_s = note.name.replace("_", "/").partition(" ")
        if not exited_s:
            if _has_exited(note):
                note.rename(f"{note} {now_s:.0f}")
        elif now_s > float(exited_s) + AFTER_EXIT_S:
            if address in listed:
                with ignoring(errno.EACCES):  # A plain ``profile rbd`` key can only add entries.
                    remove_from_blocklist(ceph, address)
            note.unlink()


def _has_exited(note: Path) -> bool:
    pid, _, identity = str(note.readlink()).partition(" ")
    try:
        return _identity(int(pid)) != identity
    except (FileNotFoundError, ProcessLookupError):
        return True


def _identity(pid: int) -> str:
    """Return the boot and the start time, which tell a process from a later one with its ID."""
    return f"{boot_id()} {Path(f'/proc/{pid}/stat').read_text().rpartition(')')[2].split()[19]}"
