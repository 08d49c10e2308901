"""Find out which local user has opened a loopback TCP connection, from the kernel's socket tables."""

import contextlib
import os
import struct
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

_TABLES: Final = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
_READS: Final = 3
"""A table is not read atomically, so it can miss a socket while others close."""
_MAPPED: Final = bytes(10) + b"\xff\xff"


def own_users() -> set[int]:
    """Return the IDs of the user who ran this command, also through sudo, and of root."""
    caller = os.environ.get("SUDO_UID", "") if os.getuid() == 0 else ""
    return {0, os.getuid(), *([int(caller)] if caller.isdecimal() else [])}


def peer_user(own: tuple[str, int], peer: tuple[str, int]) -> int | None:
    """Return the user ID of the other end of an accepted IPv4 connection, or None if that end has been closed."""
    wanted = {(_entry(prefix, *peer), _entry(prefix, *own)) for prefix in (b"", _MAPPED)}
    for table in _TABLES * _READS:
        with contextlib.suppress(FileNotFoundError), table.open() as lines:
            for _, local, remote, _, _, _, _, user, _, inode, *_ in map(str.split, lines):
                if (local, remote) in wanted and inode != "0":  # A closed socket has no inode, and shows user 0.
                    return int(user)
    return None


def _entry(prefix: bytes, host: str, port: int) -> str:
    words = struct.iter_unpack("=I", prefix + IPv4Address(host).packed)
    return "".join(f"{word:08X}" for (word,) in words) + f":{port:04X}"
