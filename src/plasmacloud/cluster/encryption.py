"""Finds out whether a machine's data lies on dm-crypt, as with LUKS, and enforces ``require-encryption``."""

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError

_CRYPT: Final = ("CRYPT-LUKS", "CRYPT-PLAIN")
"""The prefixes of cryptsetup's UUIDs. Its dm-verity and dm-integrity devices, which do not encrypt, have other ones."""


class BlockDevices:
    """The mounts and block devices of the machine whose /sys, /proc and /dev are below ``root``."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root

    def encrypts(self, path: Path) -> bool:
        """Return whether a path, which need not exist, is encrypted, as is every file system mounted below it."""
        path, sources = Path(os.path.realpath(path)), dict[Path, list[Path]]()
        for words in self._table("proc/self/mountinfo"):
            kind, source = words[words.index("-") + 1 :][:2]
            if path.is_relative_to(point := Path(words[4])) or (point.is_relative_to(path) and kind != "tmpfs"):
                sources[point] = (
                    self._btrfs_devices(source) if kind == "btrfs" else [self._root / "sys/dev/block" / words[2]]
                )
        own = max((point for point in sources if path.is_relative_to(point)), default=None)
        relevant = (devices for point, devices in sources.items() if point == own or path in point.parents)
        return own is not None and all(map(self._are_encrypted, relevant))

    def encrypts_swap(self) -> bool:
        """Return whether no memory of guests or servers can be swapped out as plain text."""
        return all(
            self.encrypts(Path(name)) if kind == "file" else self._are_encrypted([self._named(name)])
            for name, kind, *_ in self._table("proc/swaps")[1:]
            if not name.startswith("/dev/zram")
        )

    def _are_encrypted(self, devices: Sequence[Path]) -> bool:
        return bool(devices) and all(self._is_encrypted(device.resolve()) for device in devices)

    def _is_encrypted(self, device: Path) -> bool:
        """Follow a device down through partitions, LVM and RAID. Every branch must reach dm-crypt."""
        if (uuid := device / "dm/uuid").exists() and uuid.read_text().startswith(_CRYPT):
            return True
        return self._are_encrypted([device.parent] if (device / "partition").exists() else [*device.glob("slaves/*")])

    def _btrfs_devices(self, source: str) -> list[Path]:
        entries = self._root.glob(f"sys/fs/btrfs/*/devices/{self._named(source).name}")
        return [device for entry in entries for device in entry.parent.iterdir()]

    def _named(self, file: str) -> Path:
        return self._root / "sys/class/block" / (self._root / file.lstrip("/")).resolve().name

    def _table(self, name: str) -> list[list[str]]:
        lines = file.read_bytes().splitlines() if (file := self._root / name).exists() else []
        return [[_unescape(word) for word in line.split()] for line in lines]


def _unescape(word: bytes) -> str:
    return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda octal: bytes([int(octal[1], 8)]), word))


def data_directories(commands: Iterable[Sequence[str]]) -> Iterator[Path]:
    """Yield the directories with the data and keys of roles. Backups have their own encryption, and are left out."""
    for flag, value in (pair for command in commands for pair in pairwise(command)):
        if flag in ("--data-dir", "--wal-dir", "--drive", "--run-dir", "--pki"):
            yield Path(value.partition(":")[2] if flag == "--drive" else value).expanduser()


def survey(commands: Iterable[Sequence[str]]) -> dict[str, bool]:
    """Return `MachineStatus.encrypted` for the roles with these command lines. This may block. Raises `OSError`."""
    devices = BlockDevices()
    directories = {str(path): devices.encrypts(path) for path in data_directories(commands)}
    return directories | ({} if devices.encrypts_swap() else {"swap": False})


def require_encryption(directories: Iterable[Path]) -> None:
    """Raise `ConfigError` unless all these directories are encrypted."""
    plain = {path for path in directories if not BlockDevices().encrypts(path)}
    if topmost := sorted(str(path) for path in plain if plain.isdisjoint(path.parents)):
        raise ConfigError(
            f"require-encryption is set, but these directories are not on LUKS: {', '.join(topmost)}",
            hint="unlock and mount their drives; `lsblk` must show the type crypt beneath each mount point",
        )
