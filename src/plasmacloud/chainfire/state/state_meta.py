"""What the state machine says of itself: in its checkpoints beside the records, and of each command it has executed."""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from plasmacloud.base.errors import StorageError
from plasmacloud.chainfire.mvcc.errors import RefusalKind
from plasmacloud.chainfire.mvcc.lease_table import SavedLease
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.cluster_version import STATE_FORMATS
from plasmacloud.storage.wal_errors import UPGRADE, UnsupportedFormat
from plasmacloud.storage.wal_format import LogMark

META_NAME = "chainfire"


class Applied(msgspec.Struct, frozen=True, gc=False):
    """The result of a command: the serialized reply, or the refusal when there is one."""

    body: bytes
    error: RefusalKind | None = None


class Session(NamedTuple):
    """How far the commands of one member have been executed."""

    incarnation: int
    last_seq: int


class CorruptState(StorageError):
    """The checkpoint in the data directory cannot be used."""


class StateMeta(msgspec.Struct, frozen=True, omit_defaults=True):
    """Everything of a checkpoint that is not a record.

    ``format`` follows from the cluster's version (`cluster_version`). ``leases``: `LeaseTable.saved`.
    ``users``: `UserStore.encode`.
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


class _Format(msgspec.Struct, frozen=True):
    format: int


def decode_state_meta(meta: Mapping[str, bytes]) -> StateMeta:
    """The state machine's part of a checkpoint's named values.

    Raises `CorruptState`, and `UnsupportedFormat` when a newer program wrote it.
    """
    encoded = meta.get(META_NAME, b"")
    try:
        found = msgspec.msgpack.decode(encoded, type=_Format).format
        if found in STATE_FORMATS:
            return msgspec.msgpack.decode(encoded, type=StateMeta)
    except msgspec.MsgspecError as error:
        raise CorruptState(f"the checkpoint's meta data cannot be read: {error}") from error
    raise UnsupportedFormat(
        f"the state has format {found}, this version of plasmacloud reads formats up to {max(STATE_FORMATS)}",
        hint=UPGRADE,
    )


def mark_of_state(meta: Mapping[str, bytes]) -> LogMark:
    """Where a log that continues behind a checkpoint begins, from its named values. Raises as `decode_state_meta`."""
    state = decode_state_meta(meta)
    return LogMark(state.applied_index, state.applied_term, ClusterState.decode(state.cluster).conf.encode())
