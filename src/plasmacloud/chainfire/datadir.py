"""A member's data directory: its layout, its owner, and the incarnation of each start.

::

    DATA_DIR/
      LOCK          held by the process that uses the directory
      member.json   the owning member, the store ID, and the incarnations
      peers.json    what this member remembers about its peers, see `peer_identity`
      reserve       space for these two files, released when the disk is full
      wal/          the write-ahead log
      state/        the applied state

The *store ID* is chosen at random when the log is created and never changes, so a directory that was emptied or lost
its log gets a new one. The *incarnation* identifies one run of a member. Commands are numbered within an incarnation,
so that a command of an earlier run that surfaces late (from another member's log) is never confused with one of this
run. The incarnation grows with every start, even if the clock was set back. Earlier incarnations are kept: a disk that
was rolled back lacks incarnations that its peers have seen (`peer_identity`).

A founder's directory also records the cluster version (`cluster_version`) until a checkpoint does. Version 1
directories use the format of plasmacloud 0.1.0. Later versions use a different format so that 0.1.0 refuses to open
them; it also refuses the state of a member that joined such a cluster.

A new incarnation is durable before any peer hears of it, and only the lock holder starts one. An incarnation that the
peers refused is withdrawn, so that a restart loop cannot fill the history with refused incarnations.
"""

import contextlib
import itertools
import secrets
from collections.abc import Callable, Set
from pathlib import Path
from typing import NamedTuple

import msgspec

from plasmacloud.base.errors import ConfigError, StorageError, reported_as
from plasmacloud.base.files.directories import contents
from plasmacloud.chainfire.state import cluster_version
from plasmacloud.raft_storage.disk import DirectoryLock, Disk, OsDisk
from plasmacloud.raft_storage.install import PENDING_NAME
from plasmacloud.raft_storage.small_files import keep_reserve, read_file, write_file
from plasmacloud.raft_storage.wal_errors import UPGRADE, UnsupportedFormat
from plasmacloud.rpc.peer.wire import MAX_EARLIER

_FORMATS = {1: cluster_version.FIRST, 2: cluster_version.FIRST, 3: cluster_version.LEASES}
"""The readable directory formats, mapped to the cluster version whose founders write them.

Format 1 has no store ID and no earlier incarnations. Format 3 equals format 2, but 0.1.0 refuses it.
"""
_TEMPORARY = "member.tmp"  # may be left by a crash during the very first start
_IDENTITY = "member.json"
_LOCK = "LOCK"
JOIN_NOTE = "join.json"
"""The file with the IDs that the cluster assigned to this member; see `identity`."""
PROMISE_NOTE = "promise.json"
"""The file with the founders that this machine has promised; see `discovery_rpc`."""
_JUMP_BITS = 30  # keeps two successors of the same incarnation distinct even if the clock is stopped


class StoreIdentity(NamedTuple):
    """The store ID and incarnation history that identify one run of a data directory."""

    store_id: int
    incarnation: int
    earlier: tuple[int, ...]  # previous incarnations, newest first, at most `MAX_EARLIER`


class DataDir(msgspec.Struct, frozen=True):
    """An opened data directory, locked until `close` or the end of the process."""

    path: Path
    life: StoreIdentity
    lock: DirectoryLock
    disk: Disk
    founding_version: int
    """The initial cluster version, if this member is a founder."""

    @property
    def incarnation(self) -> int:
        return self.life.incarnation

    @property
    def wal(self) -> Path:
        """Directory of the write-ahead log."""
        return self.path / "wal"

    @property
    def state(self) -> Path:
        """Directory of the applied state."""
        return self.path / "state"

    @property
    def snapshots(self) -> Path:
        """Directory for temporary snapshot files."""
        return self.path / "snapshots"

    @property
    def peers(self) -> Path:
        """File with what this member remembers about its peers."""
        return self.path / "peers.json"

    def withdraw(self) -> None:
        """Remove this incarnation from the history after the peers refused it. Best effort: the member is exiting."""
        identity_file = self.path / _IDENTITY
        with contextlib.suppress(OSError, ConfigError, StorageError):
            found = _read(identity_file, self.disk)
            if found is not None and found.incarnation == self.life.incarnation:
                found.withdrawn = True
                _write(identity_file, found, self.disk)

    def close(self) -> None:
        """Release the directory lock."""
        self.lock.release()


class _Format(msgspec.Struct):
    format: int


class _Identity(msgspec.Struct):
    format: int
    name: str
    cluster_id: str
    member_id: str
    incarnation: int
    store_id: str = msgspec.field(default="", name="birth")
    earlier: tuple[int, ...] = ()
    withdrawn: bool = False  # the next run omits this incarnation from its history

    @property
    def life(self) -> StoreIdentity:
        """The most recent run of this directory."""
        return StoreIdentity(int(self.store_id or "0", 16), self.incarnation, self.earlier)


def open_data_dir(
    path: Path,
    *,
    name: str,
    cluster_id: int,
    member_id: int,
    now_ns: int,
    founding_version: int = cluster_version.FIRST,
    repair: Callable[[Path], object] | None = None,
    disk: Disk | None = None,
    randbits: Callable[[int], int] = secrets.randbits,
) -> DataDir:
    """Create the directory or check that it belongs to this member, and start a new incarnation.

    ``now_ns`` is the wall clock in nanoseconds, and ``randbits(n)`` returns n random bits. ``founding_version`` is the
    cluster version to record in a new directory. ``repair`` is called with the path, under the directory lock and
    before anything is read, to finish work that a crash interrupted.

    Raises `ConfigError` if the directory belongs to another member or cluster, is not a data directory, or is in use,
    and `StorageError` on disk errors.
    """
    disk = OsDisk() if disk is None else disk
    identity_file = path / _IDENTITY
    with contextlib.ExitStack() as undo:
        hint = "the directory must be writable by the user that runs the server, on a disk with free space"
        with reported_as(StorageError, f"cannot use the data directory {path}", hint=hint):
            disk.make_directory(path)
            names = contents(disk.list_directory(path))
            if not (_IDENTITY in names or PENDING_NAME in names or _is_fresh(names)):
                raise _foreign_directory(path)
            lock = disk.lock_directory(path)
            undo.callback(lock.release)
            if repair is not None:
                repair(path)
            found = _read(identity_file, disk)
            if found is not None:
                _check(found, path, name=name, cluster_id=cluster_id, member_id=member_id)
            life = next_incarnation(
                found.life if found else None,
                has_log=_has_log(path / "wal", disk),
                withdrawn=found is not None and found.withdrawn,
                now_ns=now_ns,
                randbits=randbits,
            )
            version = founding_version if found is None else _FORMATS[found.format]
            _write(
                identity_file,
                _Identity(
                    format=data_format(version),
                    name=name,
                    cluster_id=f"{cluster_id:x}",
                    member_id=f"{member_id:x}",
                    incarnation=life.incarnation,
                    store_id=f"{life.store_id:x}",
                    earlier=life.earlier,
                ),
                disk,
            )
            keep_reserve(path, disk=disk)
        undo.pop_all()
    return DataDir(path, life, lock, disk, version)


class DirectoryOwner(NamedTuple):
    """The member and cluster that a data directory belongs to."""

    name: str
    cluster_id: int
    member_id: int


def read_directory_owner(path: Path, *, disk: Disk | None = None) -> DirectoryOwner | None:
    """Return the owner of a data directory, or None if it has none yet. Raises `ConfigError` if it is unreadable."""
    hint = "check that --data-dir is correct and readable by the user that runs the server"
    with reported_as(ConfigError, f"{path / _IDENTITY} cannot be read", hint=hint):
        found = _read(path / _IDENTITY, OsDisk() if disk is None else disk)
    return None if found is None else DirectoryOwner(found.name, int(found.cluster_id, 16), int(found.member_id, 16))


def write_note(path: Path, name: str, content: bytes, *, disk: Disk | None = None) -> None:
    """Durably write a file into an uninitialized data directory. Raises `ConfigError` or `StorageError`."""
    disk = OsDisk() if disk is None else disk
    with reported_as(StorageError, f"cannot use the data directory {path}"):
        disk.make_directory(path)
        if not _is_fresh(contents(disk.list_directory(path))):
            raise _foreign_directory(path)
        write_file(path / name, content, disk=disk, temporary=_TEMPORARY)


def _foreign_directory(path: Path) -> ConfigError:
    hint = "choose an empty or a new directory for --data-dir"
    return ConfigError(f"{path} is not empty and is not a ChainFire data directory", hint=hint)


def _is_fresh(names: Set[str]) -> bool:
    return all(name in (_TEMPORARY, _LOCK, JOIN_NOTE, PROMISE_NOTE) for name in names)


def _has_log(directory: Path, disk: Disk) -> bool:
    try:
        return any(name.endswith(".wal") for name in disk.list_directory(directory))
    except FileNotFoundError:
        return False


def next_incarnation(
    last: StoreIdentity | None,
    *,
    has_log: bool,
    withdrawn: bool = False,
    now_ns: int,
    randbits: Callable[[int], int] = secrets.randbits,
) -> StoreIdentity:
    """Return the store ID and incarnation for a new run. ``last`` is the previous run on this disk, if any."""
    if last is None:
        return StoreIdentity(_random_store_id(randbits), max(now_ns, 1), ())
    incarnation = now_ns
    if now_ns <= last.incarnation:
        incarnation = last.incarnation + 1 + randbits(_JUMP_BITS)
    if not last.store_id or not has_log:
        # Without its log the member has forgotten its promises, whatever member.json says. If it never had a log, it
        # promised nothing, so no peer depends on the previous store ID.
        return StoreIdentity(_random_store_id(randbits), incarnation, ())
    past = last.earlier if withdrawn else (last.incarnation, *last.earlier)
    return StoreIdentity(last.store_id, incarnation, past[:MAX_EARLIER])


def _random_store_id(randbits: Callable[[int], int]) -> int:
    return randbits(64) or 1


def _read(identity_file: Path, disk: Disk) -> _Identity | None:
    try:
        data = read_file(identity_file, disk=disk)
        _check_format(msgspec.json.decode(data, type=_Format).format, identity_file.parent)
        found = msgspec.json.decode(data, type=_Identity)
        if any(old <= older for old, older in itertools.pairwise((found.incarnation, *found.earlier))):
            raise ValueError("the incarnations are not in increasing order")
        _ = found.life, int(found.cluster_id, 16), int(found.member_id, 16)
    except FileNotFoundError:
        return None
    except (msgspec.MsgspecError, ValueError) as error:
        raise ConfigError(
            f"{identity_file} cannot be read: {error}",
            hint="the file identifies the member; restore it from a backup, or use a new data directory",
        ) from error
    return found


def _check_format(data_format: int, path: Path) -> None:
    if data_format not in _FORMATS:
        raise UnsupportedFormat(
            f"{path} has data format {data_format}; this version reads formats up to {max(_FORMATS)}", hint=UPGRADE
        )


def _check(found: _Identity, path: Path, *, name: str, cluster_id: int, member_id: int) -> None:
    if found.cluster_id != f"{cluster_id:x}" or found.member_id != f"{member_id:x}":
        raise ConfigError(
            f"{path} belongs to member {found.name} ({found.member_id}) of cluster {found.cluster_id}, "
            f"but this is member {name} ({member_id:x}) of cluster {cluster_id:x}",
            hint="--data-dir, --name, --initial-cluster and --cluster-token must be those of the first start",
        )


def data_format(version: int) -> int:
    """Return the newest directory format for founders of a cluster with this version."""
    return max(known for known, founded in _FORMATS.items() if founded == version)


def version_of_founders(data_format: int) -> int:
    """Return the initial cluster version that a directory format implies. An unknown format counts as the newest."""
    return _FORMATS.get(data_format, cluster_version.NEWEST)


def _write(identity_file: Path, identity: _Identity, disk: Disk) -> None:
    content = msgspec.json.format(msgspec.json.encode(identity)) + b"\n"
    write_file(identity_file, content, disk=disk, temporary=_TEMPORARY)
