"""The data directory of a store. All functions block.

::

    store.json        `StoreLabel`
    wal/              the log shared by all replicas, in ChainFire's format; an entry is a list of `GroupWrite`
    regions/MEMBER/   see `checkpoints`
    cache/            compiled kernels, if no other cache directory is writable
"""

import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.directories import contents
from plasmacloud.base.files.durable_file import create_directory_durably, sync_directory, write_durably
from plasmacloud.base.files.identity import accept_command
from plasmacloud.flaredb.groups.group_log import GroupWrite
from plasmacloud.flaredb.records import STORE_BITS, ReplicaOrigin
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.raft_storage.wal_format import Identity

_LABEL: Final = "store.json"
_SEGMENT_BYTES: Final = 16 << 20

FORMAT: Final = 2
"""The version of a store's files."""


class StoreLabel(msgspec.Struct):
    """The identity file of a store.

    ``members`` lists every replica that the store has ever hosted, and whether it still should. This prevents a replica
    from being recreated empty, which would forget its Raft votes and acknowledgements. ``origins`` describes the
    hosted replicas, and ``deleted`` has the identities of all deleted tenants.
    """

    format: int
    installation: int
    id: int
    members: dict[int, bool] = {}
    origins: dict[int, ReplicaOrigin] = {}
    merged: frozenset[int] = frozenset()  # see `MetricsStore.merged`
    deleted: frozenset[int] = frozenset()


class StoreDirectory:
    """An open data directory, locked through its write-ahead log.

    An ``installation`` of None accepts any installation ID. Opening may raise `ConfigError` or `StorageError`.
    """

    def __init__(self, path: Path, installation: int | None) -> None:
        self.path = path
        with reported_as(ConfigError, f"cannot use the data directory {path}", OSError, msgspec.MsgspecError):
            create_directory_durably(path, mode=0o700)
            if installation is not None and not (path / _LABEL).exists():
                if any(not name.startswith(_LABEL) for name in contents(os.listdir(path))):
                    raise ConfigError(
                        f"{path} is neither empty nor a FlareDB data directory", hint="use an empty directory"
                    )
                new = StoreLabel(FORMAT, installation, 1 + secrets.randbelow((1 << STORE_BITS) - 1))
                write_durably(path / _LABEL, msgspec.json.encode(new))
                sync_directory(path.parent)  # Another process may have created the directory without a sync.
            self.label = msgspec.json.decode((path / _LABEL).read_bytes(), type=StoreLabel)
            (path / "regions").mkdir(exist_ok=True)
            sync_directory(path)  # The last process may also have ended right after it renamed the label.
        if self.label.format > FORMAT:
            raise ConfigError(f"{path} was written by a newer release of plasmacloud")
        if installation not in (None, self.label.installation):
            raise ConfigError(f"{path} belongs to another cloud", hint="check --endpoints")
        if self.label.members and not any(path.glob("wal/*[0-9]*")):
            raise ConfigError(
                f"{path} has no write-ahead log",
                hint=f"empty the directory and run `{accept_command(path)}`; the other stores rebuild its replicas",
            )
        self.wal = Wal.open(
            path / "wal",
            identity=Identity(self.label.installation, self.label.id),
            segment_bytes=_SEGMENT_BYTES,
            window_bytes=1 << 20,
        )
        if installation is not None and self.label.format < FORMAT:  # From now on, release 0.2.0 refuses it.
            self._write_label(msgspec.structs.replace(self.label, format=FORMAT))

    def of(self, member: int) -> Path:
        return self.path / "regions" / str(member)

    def note(self, member: int, *, has: bool) -> None:
        """Durably record whether this store hosts a replica."""
        members = self.label.members | {member: has}
        origins = {each: origin for each, origin in self.label.origins.items() if members.get(each)}
        sync_directory(self.path / "regions")
        self._write_label(msgspec.structs.replace(self.label, members=members, origins=origins))

    def note_origins(self, origins: dict[int, ReplicaOrigin]) -> None:
        """Durably record where these replicas belong."""
        self._write_label(msgspec.structs.replace(self.label, origins=self.label.origins | origins))

    def note_merged(self, region: int) -> None:
        """Durably record that all samples of a region were copied into another."""
        self._write_label(msgspec.structs.replace(self.label, merged=self.label.merged | {region}))

    def note_deleted(self, identities: set[int]) -> None:
        """Durably record that these tenants were deleted, so that a restore of ChainFire cannot bring them back."""
        self._write_label(msgspec.structs.replace(self.label, deleted=self.label.deleted | identities))

    def _write_label(self, label: StoreLabel) -> None:
        write_durably(self.path / _LABEL, msgspec.json.encode(label))
        self.label = label

    def writes(self) -> Iterator[tuple[int, GroupWrite]]:
        """Yield every write in the log with its record number."""
        at = self.wal.first_index()
        while at <= self.wal.last_index():
            for entry in self.wal.entries(at, self.wal.last_index() + 1, 4 << 20):
                yield from ((entry.index, each) for each in msgspec.msgpack.decode(entry.data, type=list[GroupWrite]))
                at += 1
