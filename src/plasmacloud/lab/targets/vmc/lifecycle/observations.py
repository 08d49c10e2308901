"""The evidence of `vm-lifecycle`. Each type has its own file, with one line per observation."""

from typing import Final

import msgspec

BOOTS: Final = "boots.jsonl"
RESTORES: Final = "restores.jsonl"
DISKS: Final = "exported-disks.jsonl"
COMMANDS: Final = "commands.jsonl"


class BootSeen(msgspec.Struct):
    """One boot of a guest. ``found`` has the size and the newest tick of each disk, as the guest reported them."""

    trial: int
    vm: str
    found: tuple[tuple[int, int], ...]
    last_tick: int = 0  # the last one that this boot acknowledged


class Restore(msgspec.Struct, frozen=True):
    """A rollback or clone: the boot at this index among those of the VM must find a tick from ``least`` to ``most``."""

    vm: str
    boot_index: int
    least: int
    most: int
    used_disks: int


class DiskSeen(msgspec.Struct, frozen=True):
    """A disk as `plasma vm export-disk` wrote it after a trial."""

    trial: int
    vm: str
    disk: str
    wanted_bytes: int
    size_bytes: int
    guest_sees_it: bool  # the guest has reported a disk of the wanted size
    flaws: tuple[str, ...]


class CommandSeen(msgspec.Struct, frozen=True):
    """An operator's command. ``interrupted`` says that a machine lost power while it ran."""

    trial: int
    transcript: str
    status: int
    interrupted: bool = False
