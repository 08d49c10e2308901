"""Multi-key requests and the invariants that their responses must always satisfy.

*Atomicity.* A transaction writes all keys of a group with one value, a delete removes them all, and a read returns them
all. The keys therefore either all exist, with one value and one revision, or are all absent. Any other result exposes a
partially applied request. The linearizability checker treats the group as one register.

*Immutable history.* The contents of the store at a revision are recorded on the first read. Every later read of that
revision, on any member, must return the same contents or report that the revision was compacted.
"""

from collections.abc import Sequence

from plasmacloud.chainfire.mvcc.errors import COMPACTED
from plasmacloud.rpc.proto import kv_pb2, rpc_pb2
from plasmacloud.sim.violation import Violation

TOGETHER = "together"
"""The name of the key group in the operation history."""
START, END = b"a", b"z"
"""A key range that covers every key of the workload."""
_GROUP_START, _GROUP_END = b"m", b"n"
_KEPT_REVISIONS = 40


def write_together(keys: int, value: str) -> bytes:
    """Return a serialized transaction that writes every key of the group."""
    puts = [rpc_pb2.PutRequest(key=b"m%d" % number, value=value.encode()) for number in range(keys)]
    return rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_put=put) for put in puts]).SerializeToString()


def delete_together() -> bytes:
    return rpc_pb2.DeleteRangeRequest(key=_GROUP_START, range_end=_GROUP_END).SerializeToString()


def read_together() -> rpc_pb2.RangeRequest:
    return rpc_pb2.RangeRequest(key=_GROUP_START, range_end=_GROUP_END)


def check_deleted(keys: int, deleted: int) -> None:
    """Raise `Violation` if a delete removed only part of the group."""
    if deleted not in (0, keys):
        raise Violation("requests are atomic", f"a delete removed only {deleted} of the group's {keys} keys")


def seen_together(keys: int, kvs: Sequence[kv_pb2.KeyValue]) -> tuple[str, int] | None:
    """Return the group's value and revision, or None if it is absent. Raises `Violation` for a partial group."""
    seen = {(kv.value.decode(), kv.mod_revision) for kv in kvs}
    if len(kvs) not in (0, keys) or len(seen) > 1:
        raise Violation(
            "requests are atomic",
            f"a read found {len(kvs)} of the group's {keys} keys, with {len(seen)} distinct values",
        )
    return next(iter(seen), None)


class RevisionHistory:
    """The contents of the store at each revision that clients have read.

    ``compacted`` is the highest revision whose compaction was requested, and ``surely_compacted`` is the highest whose
    compaction was acknowledged.
    """

    def __init__(self) -> None:
        self.compacted = self.surely_compacted = 0
        self._states: dict[int, tuple[tuple[bytes, bytes, int, int, int], ...]] = {}

    @property
    def revisions(self) -> Sequence[int]:
        """The revisions whose contents are recorded."""
        return tuple(self._states)

    def saw(self, revision: int, reply: rpc_pb2.RangeResponse) -> None:
        """Record a full read at a revision.

        Raises `Violation` if it is inconsistent or differs from an earlier read.
        """
        state = tuple((kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version) for kv in reply.kvs)
        for key, _, create, mod, version in state:
            if not 1 < create <= mod <= revision or not 1 <= version <= mod - create + 1:
                raise Violation(
                    "the past does not change",
                    f"{key!r} is inconsistent at revision {revision}: created {create}, modified {mod}, "
                    f"version {version}",
                )
        known = self._states.setdefault(revision, state)
        if known != state:
            different = sorted({item[0] for item in {*known} ^ {*state}})
            raise Violation(
                "the past does not change", f"two reads of revision {revision} differ in these keys: {different}"
            )
        if len(self._states) > _KEPT_REVISIONS:
            del self._states[min(self._states)]

    def refused(self, revision: int, problem: str) -> None:
        """Check a rejected read. Raises `Violation` if the revision is wrongly reported as compacted."""
        if problem == COMPACTED.message and revision >= self.compacted:
            raise Violation(
                "the past does not change",
                f"revision {revision} is reported as compacted, "
                f"but the highest requested compaction is {self.compacted}",
            )
