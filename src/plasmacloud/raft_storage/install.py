"""Crash-safe replacement of several parts of a data directory at once.

When a lagging follower installs a snapshot, or a lost cluster is recovered under a new identity, several directories
must change together. The procedure is always the same:

1. The new parts are built next to the old ones (``state.new`` …) and made durable. A crash here leaves temporary
   files, which the next start removes.
2. ``install.json`` is written durably. It lists the replacements and the new start of the log. This is the commit
   point: before it nothing has changed, and after it the installation cannot be undone.
3. `finish_pending` carries out the plan. Every step is idempotent and every rename is durable before the next, so it
   can be interrupted anywhere. It runs at every start, before anything else in the directory is opened. Its last step
   removes ``install.json``.

Installing a snapshot does *not* replace the log. The log keeps the term and the vote, without which the member could
vote twice, and any entries after the snapshot. It is advanced to the snapshot's mark, which is atomic in its own
format.

Replaced parts are removed at the end or, with ``keep``, retained until `forget_asides` so that an operator can roll
back by hand.
"""

import re
from contextlib import closing
from pathlib import Path

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.raft_storage.disk import Disk, OsDisk
from plasmacloud.raft_storage.entry import HardState
from plasmacloud.raft_storage.record_store import RecordStores
from plasmacloud.raft_storage.small_files import read_durably, write_file
from plasmacloud.raft_storage.snapshot import DamagedSnapshot, SnapshotInfo, read_info, restore_state
from plasmacloud.raft_storage.state import StateStore
from plasmacloud.raft_storage.wal import DEFAULT_SEGMENT_BYTES, Wal
from plasmacloud.raft_storage.wal_errors import UPGRADE, UnsupportedFormat, write_error
from plasmacloud.raft_storage.wal_format import Identity, LogMark

PENDING_NAME = "install.json"
_PENDING_TEMPORARY = "install.tmp"
FRESH_SUFFIX = ".new"
_OLD_SUFFIX = ".old"
_ASIDE = re.compile(r".+\.before-[0-9]+")
_FORMAT = 1
STATE = "state"
LOG = "wal"
OWNER = "member.json"


class Replacement(msgspec.Struct, frozen=True):
    """One replacement within the data directory: ``name`` is renamed to ``aside``, then ``fresh`` to ``name``."""

    name: str
    fresh: str  # empty: ``name`` is only moved aside
    aside: str
    keep: bool = False  # keep the replaced part instead of removing it


class LogMove(msgspec.Struct, frozen=True):
    """The log mark to which the given member's log must be advanced."""

    cluster_id: int
    member_id: int
    index: int
    term: int
    conf: bytes


class Pending(msgspec.Struct, frozen=True):
    """A committed installation that has not been finished. ``what`` describes it in messages."""

    what: str
    replacements: tuple[Replacement, ...]
    log: LogMove | None = None
    format: int = _FORMAT


class _Format(msgspec.Struct, frozen=True):
    format: int


class BadInstall(StorageError):
    """The installation is inconsistent with the contents of the directory. Nothing was changed."""


# --- deciding --------------------------------------------------------------------------------------------------------


def prepare_state(
    data_dir: Path,
    snapshot: Path,
    *,
    identity: Identity,
    disk: Disk | None = None,
    stores: RecordStores = StateStore,
) -> SnapshotInfo:
    """Build a snapshot's state next to that of the member, which may be running. Blocks; use a worker thread.

    The live data is not changed. Raises `DamagedSnapshot` or `StorageError`.
    """
    disk = OsDisk() if disk is None else disk
    fresh = data_dir / (STATE + FRESH_SUFFIX)
    try:
        disk.remove_tree(fresh)
        try:
            return restore_state(snapshot, fresh, identity=identity, disk=disk, stores=stores)
        except DamagedSnapshot:
            disk.remove_tree(fresh)
            raise
    except OSError as error:
        raise write_error(f"building {fresh}", error) from error


def begin_install(
    data_dir: Path,
    snapshot: Path,
    *,
    identity: Identity,
    mark: LogMark | None = None,
    prepared: bool = False,
    disk: Disk | None = None,
) -> Pending:
    """Durably commit to replacing this member's state with the snapshot. `finish_pending` carries that out.

    With ``prepared``, `prepare_state` has already built the state and this takes a few milliseconds. ``mark`` defaults
    to the snapshot's own. A running member must not commit to its state store until `finish_pending` has returned.
    Raises `DamagedSnapshot`, `BadInstall` or `StorageError`.
    """
    disk = OsDisk() if disk is None else disk
    info = (
        read_info(snapshot, disk=disk) if prepared else prepare_state(data_dir, snapshot, identity=identity, disk=disk)
    )
    if mark is None:
        mark = info.mark
    if (mark.index, mark.term) != (info.index, info.term):
        raise BadInstall(
            f"the snapshot {snapshot} is at index {info.index}, term {info.term}; "
            f"expected index {mark.index}, term {mark.term}"
        )
    move = LogMove(identity.cluster_id, identity.member_id, mark.index, mark.term, mark.conf)
    pending = Pending(f"a snapshot of index {mark.index}", (replacement(STATE),), move)
    decide(data_dir, pending, disk=disk)
    return pending


def replacement(name: str, *, aside: str | None = None) -> Replacement:
    """Plan to replace ``name`` with ``name.new``. The old part is kept as ``aside`` if given, otherwise removed."""
    return Replacement(name, name + FRESH_SUFFIX, aside or name + _OLD_SUFFIX, keep=aside is not None)


def decide(data_dir: Path, pending: Pending, *, disk: Disk | None = None) -> None:
    """Durably record the plan for `finish_pending`. This is the commit point; the new parts must be durable.

    Raises `BadInstall` or `StorageError`, in which case nothing was committed.
    """
    disk = OsDisk() if disk is None else disk
    try:
        names = set(disk.list_directory(data_dir))
        missing = [part.fresh for part in pending.replacements if part.fresh and part.fresh not in names]
        if missing or PENDING_NAME in names:
            problem = f"{', '.join(missing)} is missing" if missing else "another installation is not finished"
            raise BadInstall(f"cannot install {pending.what} in {data_dir}: {problem}")
        write_file(data_dir / PENDING_NAME, msgspec.json.encode(pending), disk=disk, temporary=_PENDING_TEMPORARY)
    except OSError as error:
        raise write_error(f"writing {data_dir / PENDING_NAME}", error) from error


# --- carrying out ----------------------------------------------------------------------------------------------------


def pending_install(data_dir: Path, *, disk: Disk | None = None) -> Pending | None:
    """Return the unfinished installation, if any. Raises `StorageError` or `UnsupportedFormat`."""
    disk = OsDisk() if disk is None else disk
    path = data_dir / PENDING_NAME
    try:
        if PENDING_NAME not in disk.list_directory(data_dir):
            return None
        data = read_durably(path, disk=disk)
        found = msgspec.json.decode(data, type=_Format).format
        if found == _FORMAT:
            return msgspec.json.decode(data, type=Pending)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StorageError(f"reading {path} failed: {error.strerror or error}") from error
    except msgspec.MsgspecError as error:
        raise StorageError(
            f"{path} cannot be read: {error}", hint="the file is corrupt; restore the data directory from a backup"
        ) from error
    raise UnsupportedFormat(f"{path} has format {found}, this version reads {_FORMAT}", hint=UPGRADE)


def finish_pending(
    data_dir: Path,
    *,
    wal: Wal | None = None,
    change_owner: bool = False,
    disk: Disk | None = None,
    segment_bytes: int = DEFAULT_SEGMENT_BYTES,
) -> Pending | None:
    """Finish a committed installation and remove uncommitted leftovers. Call this first at every start.

    Return the installation that was finished, if any. A running member must have closed its state store, and passes its
    open log, already durably advanced to the mark (`Wal.mark`). The directory's owner is replaced only with
    ``change_owner``, because a starting member has already read its identity from ``member.json``.

    Raises `DirectoryInUse` if a member is running in the directory, `BadInstall` or `StorageError`. It may then be
    called again.
    """
    disk = OsDisk() if disk is None else disk
    try:
        names = set(disk.list_directory(data_dir))
    except FileNotFoundError:
        return None
    pending = pending_install(data_dir, disk=disk)
    if pending is None and not _leftovers(names):
        return None
    if pending is not None and not change_owner and OWNER + FRESH_SUFFIX in names:
        raise BadInstall(
            f"{pending.what} of {data_dir} was started but not finished",
            hint="run the same command again to resume it",
        )
    try:
        if pending is not None and pending.log is not None:
            _move_log(data_dir, pending.log, wal, disk, segment_bytes)
        lock = disk.lock_directory(data_dir / LOG) if wal is None and LOG in names else None
        try:
            if pending is not None:
                _replace(data_dir, pending, disk)
            _clean(data_dir, disk)
        finally:
            if lock is not None:
                lock.release()
    except OSError as error:
        raise write_error(f"installing in {data_dir}", error) from error
    return pending


def forget_asides(data_dir: Path, *, disk: Disk | None = None) -> list[str]:
    """Remove the parts that installations kept, once the member has started successfully. Return their names."""
    disk = OsDisk() if disk is None else disk
    try:
        names = sorted(name for name in disk.list_directory(data_dir) if _ASIDE.fullmatch(name))
        for name in names:
            disk.remove_tree(data_dir / name)
        if names:
            disk.sync_directory(data_dir)
    except OSError as error:
        raise write_error(f"removing replaced data in {data_dir}", error) from error
    return names


def free_aside(data_dir: Path, names: tuple[str, ...], *, disk: Disk | None = None) -> dict[str, str]:
    """Return an unused ``NAME.before-N`` for each name, with the same N for all. `forget_asides` removes these."""
    disk = OsDisk() if disk is None else disk
    taken = set(disk.list_directory(data_dir))
    number = 1
    while any(f"{name}.before-{number}" in taken for name in names):
        number += 1
    return {name: f"{name}.before-{number}" for name in names}


def _move_log(data_dir: Path, move: LogMove, wal: Wal | None, disk: Disk, segment_bytes: int) -> None:
    """Advance the log to start at the snapshot, preserving the term and the vote."""
    mark = LogMark(move.index, move.term, move.conf)
    if wal is not None:
        if wal.durable_mark < mark.index:
            raise BadInstall(f"the log in {wal.path} is at mark {wal.durable_mark}, the snapshot at {mark.index}")
        return
    identity = Identity(move.cluster_id, move.member_id)
    with closing(Wal.open(data_dir / LOG, identity=identity, disk=disk, segment_bytes=segment_bytes)) as log:
        if log.log_mark.index > mark.index:
            raise BadInstall(
                f"the log in {log.path} starts after entry {log.log_mark.index}, but the snapshot is at {mark.index}",
                hint=f"the directory mixes files from two different copies; see {PENDING_NAME} in it",
            )
        state = log.hard_state
        if state.commit > mark.index and log.term(mark.index) != mark.term:
            raise BadInstall(f"committed entry {mark.index} of the log in {log.path} conflicts with the snapshot")
        if log.log_mark.index < mark.index:
            log.mark_blocking(mark.index, mark.term, mark.conf)
        term = max(state.term, mark.term)
        moved = HardState(term, state.vote if term == state.term else 0, max(state.commit, mark.index))
        if moved != state:
            log.append_blocking(moved, ())


def _replace(data_dir: Path, pending: Pending, disk: Disk) -> None:
    for part in pending.replacements:
        names = disk.list_directory(data_dir)
        if part.fresh and part.fresh not in names:
            if part.name not in names:
                raise BadInstall(f"{data_dir / part.name} is missing, and so is its replacement")
            continue  # already replaced
        if part.name in names:
            if part.aside in names:
                disk.remove_tree(data_dir / part.aside)
                disk.sync_directory(data_dir)
            disk.rename(data_dir / part.name, data_dir / part.aside)
            disk.sync_directory(data_dir)
        if part.fresh:
            disk.rename(data_dir / part.fresh, data_dir / part.name)
            disk.sync_directory(data_dir)
    for part in pending.replacements:
        if not part.keep:
            disk.remove_tree(data_dir / part.aside)
    disk.sync_directory(data_dir)
    disk.remove(data_dir / PENDING_NAME)
    disk.sync_directory(data_dir)


def _leftovers(names: set[str]) -> list[str]:
    """Return the names left by a crash before the commit point or during the final removals."""
    known = (STATE, LOG, OWNER)
    unborn = {name + FRESH_SUFFIX for name in known} | {_PENDING_TEMPORARY}
    dead = {name + _OLD_SUFFIX for name in known if name in names}
    return sorted(names & (unborn | dead))


def _clean(data_dir: Path, disk: Disk) -> None:
    leftovers = _leftovers(set(disk.list_directory(data_dir)))
    for name in leftovers:
        disk.remove_tree(data_dir / name)
    if leftovers:
        disk.sync_directory(data_dir)
