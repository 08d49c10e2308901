"""The state machine's checkpoint metadata and command results."""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.chainfire.mvcc.errors import RefusalKind
from plasmacloud.chainfire.mvcc.lease_table import SavedLease
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.cluster_version import STATE_FORMATS
from plasmacloud.raft_storage.wal_errors import UPGRADE, UnsupportedFormat
from plasmacloud.raft_storage.wal_format import LogMark

META_NAME = "chainfire"


class Applied(msgspec.Struct, frozen=True, gc=False):
    """The result of a command: the serialized reply, or the error if it was refused."""

    body: bytes
    error: RefusalKind | None = None


class Session(NamedTuple):
    """The last executed command of one member."""

    incarnation: int
    last_seq: int


class CorruptState(StorageError):
    """The checkpoint in the data directory cannot be used."""


class StateMeta(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part of a checkpoint other than the records.

    ``format`` follows from the cluster version (`cluster_version`). ``leases`` comes from `LeaseTable.saved` and
    ``users`` from `UserStore.encode`.
    """

    format: int
    applied_index: int
    applied_term: int
    revision: int
    compact_revision: int
    compaction_pending: bool
    change_crc: int
    sessions: dict[int, Session]
    cluster: bytes
    leases: dict[int, SavedLease] = {}
    users: bytes = b""
    revision_times: tuple[tuple[float, int], ...] = ()


class _Format(msgspec.Struct, frozen=True):
    format: int


def decode_state_meta(meta: Mapping[str, bytes]) -> StateMeta:
    """Decode the state machine's metadata from a checkpoint's named values.

    Raises `CorruptState`, or `UnsupportedFormat` if a newer release wrote it.
    """
    encoded = meta.get(META_NAME, b"")
    try:
        found = msgspec.msgpack.decode(encoded, type=_Format).format
        if found in STATE_FORMATS:
            return msgspec.msgpack.decode(encoded, type=StateMeta)
    except msgspec.MsgspecError as error:
        raise CorruptState(f"the checkpoint's metadata cannot be read: {error}") from error
    raise UnsupportedFormat(
        f"the state has format {found}, but this version of plasmacloud reads formats up to {max(STATE_FORMATS)}",
        hint=UPGRADE,
    )


def mark_of_state(meta: Mapping[str, bytes]) -> LogMark:
    """Return the position at which the log continues after a checkpoint. Raises like `decode_state_meta`."""
    state = decode_state_meta(meta)
    return LogMark(state.applied_index, state.applied_term, ClusterState.decode(state.cluster).conf.encode())
