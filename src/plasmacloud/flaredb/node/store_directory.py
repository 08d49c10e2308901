"""The data directory of a store. Blocking.

::

    store.json        `StoreLabel`
    wal/              one log for all its replicas, as ChainFire's; an entry is a list of `GroupWrite`
    regions/MEMBER/   see `checkpoints`
"""

import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.directories import contents
from plasmacloud.base.files.durable_file import sync_directory, write_durably
from plasmacloud.flaredb.groups.group_log import GroupWrite
from plasmacloud.flaredb.records import STORE_BITS
from plasmacloud.storage.wal import Wal
from plasmacloud.storage.wal_format import Identity

FORMAT: Final = 1
_LABEL: Final = "store.json"


class StoreLabel(msgspec.Struct):
    """``members``: all that it has ever had, and whether it still should. None of them begins anew, without its
    promises."""

    format: int
    installation: int
    id: int
    members: dict[int, bool] = {}


class StoreDirectory:
    """Locked by its log. ``installation`` None: whichever it has. Opening raises `ConfigError` and `StorageError`."""

    def __init__(self, path: Path, installation: int | None) -> None:
        self.path = path
        try:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            if installation is not None and not (path / _LABEL).exists():
                if any(not name.startswith(_LABEL) for name in contents(os.listdir(path))):
                    raise ConfigError(
                        f"{path} is not empty, and is no store of FlareDB", hint="name an empty directory"
                    )
                new = StoreLabel(FORMAT, installation, 1 + secrets.randbelow((1 << STORE_BITS) - 1))
                write_durably(path / _LABEL, msgspec.json.encode(new))
                sync_directory(path.parent)
            self.label = msgspec.json.decode((path / _LABEL).read_bytes(), type=StoreLabel)
            (path / "regions").mkdir(exist_ok=True)
        except (OSError, msgspec.MsgspecError) as error:
            raise ConfigError(f"{path} cannot be used: {error}") from None
        if self.label.format > FORMAT:
            raise ConfigError(f"{path} was written by a newer release of plasmacloud")
        if installation not in (None, self.label.installation):
            raise ConfigError(f"{path} belongs to another cloud", hint="are the --endpoints right?")
        if self.label.members and not any(path.glob("wal/*[0-9]*")):
            raise ConfigError(f"{path} has lost its log", hint="empty the directory: the others rebuild its regions")
        self.wal = Wal.open(
            path / "wal",
            identity=Identity(self.label.installation, self.label.id),
            segment_bytes=16 << 20,
            window_bytes=1 << 20,
        )

    def of(self, member: int) -> Path:
        """The directory of a replica."""
        return self.path / "regions" / str(member)

    def note(self, member: int, *, has: bool) -> None:
        """Durably. Raises `OSError`."""
        label = msgspec.structs.replace(self.label, members=self.label.members | {member: has})
        sync_directory(self.path / "regions")
        write_durably(self.path / _LABEL, msgspec.json.encode(label))
        self.label = label

    def writes(self) -> Iterator[tuple[int, GroupWrite]]:
        """All in the log, each with the number of its record."""
        at = self.wal.first_index()
        while at <= self.wal.last_index():
            for entry in self.wal.entries(at, self.wal.last_index() + 1, 4 << 20):
                yield from ((entry.index, each) for each in msgspec.msgpack.decode(entry.data, type=list[GroupWrite]))
                at += 1
