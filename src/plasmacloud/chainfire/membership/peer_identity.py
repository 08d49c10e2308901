"""Detection of members that come back after losing their data.

Votes and acknowledgements are promises, and Raft is safe only while the member that gave them remembers them. A member
whose disk was replaced, emptied or rolled back has forgotten them and cannot tell, but its peers can. For every member
it has met, each member records

- the **store ID**, chosen at random when the log is created and never changed, and
- the newest **incarnation** it has seen. A connecting member also lists its earlier incarnations (`datadir`).

A peer's claim is refused if

1. its store ID differs from the recorded one: *the data directory was replaced*;
2. the recorded incarnation is neither its current one nor among its earlier ones: *the disk was rolled back*.

Comparing only with the previous incarnation is not enough: a disk that was rolled back and started twice has a previous
incarnation that is newer than the one it forgot.

**No healthy member is refused.** The store ID is constant for a member ID (a member that is removed and joins again
gets a new ID). Each incarnation is on the member's disk before any peer hears of it, so the last one that a peer saw is
the current or an earlier one. This holds however many incarnations the peer missed, for simultaneous restarts, for a
crash before the first message, and for a failed start. A peer whose own records are old, damaged or missing knows less
and therefore refuses less; if all members are new, none is refused. The directory lock prevents a second process from
starting a concurrent incarnation. A full history (`MAX_EARLIER`) may have dropped the incarnation that a peer saw long
ago, and that peer then does not refuse. A late handshake from a dead process is refused, which is harmless.

**A member that lost data is refused by every peer it has contacted since the state it fell back to.** An emptied disk
has a different store ID. A copy made before the incarnation that the peer saw cannot list that incarnation, nor can any
of its successors. Incarnations do not collide by chance: they follow the clock in nanoseconds and jump at random if it
stops. A refused incarnation is withdrawn from the history, so a restart loop never fills the list. A peer syncs an
admitted incarnation to `peers.json` before it accepts a frame from it, and the member stays silent until all reachable
peers have given their verdict (`rpc.peer.admission`). So the check fails only if a member loses its data *and* every
peer that saw its last incarnation is gone or cut off. That is a loss of two members, which no protocol survives with
three. A copy made during the last incarnation lists the full history and passes this check; the leader knows what that
incarnation acknowledged, and its heartbeats reveal the loss (`StateLost`).

The replicated state is a second source: the store ID that a member published and the incarnation of its last command in
the log. It covers peers that lost their `peers.json` or were absent. It names only real incarnations, so the same
argument holds.

A refused member exits with an explanation (`MemberRejected`, exit code 6), because a restart cannot help.
"""

import asyncio
import hashlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import retrieve_exception
from plasmacloud.raft_storage.disk import Disk, OsDisk
from plasmacloud.raft_storage.small_files import read_durably, write_file
from plasmacloud.raft_storage.wal_errors import is_full
from plasmacloud.rpc.peer.wire import MAX_EARLIER, PeerClaim, PeerRefusal, RefusalCode

MAX_REMEMBERED = 4096
"""The limit on recorded members, more than any real cluster sees. Further ones are admitted but not recorded."""

_FORMAT = 1
_TEMPORARY = "peers.tmp"
_SPACE_S = 1.0  # retry interval while the disk is full

log = get_logger("chainfire")


class KnownIdentity(NamedTuple):
    """A member's recorded store ID and incarnation; 0 means unknown."""

    store_id: int = 0
    incarnation: int = 0  # the newest


UNKNOWN = KnownIdentity()


class Evidence(NamedTuple):
    """What the replicated state records about a member."""

    known: KnownIdentity = UNKNOWN
    departed: bool = False


class PeerIdentities:
    """The recorded identities of all peers, and the checks against them. This class does no I/O."""

    def __init__(self, known: dict[int, KnownIdentity] | None = None) -> None:
        self._known = dict(known or {})

    def __len__(self) -> int:
        return len(self._known)

    def known(self, member_id: int) -> KnownIdentity:
        """Return the recorded identity of a member."""
        return self._known.get(member_id, UNKNOWN)

    def judge(self, claim: PeerClaim, evidence: Evidence = Evidence()) -> PeerRefusal | None:  # noqa: B008 - immutable
        """Return the reason to refuse a peer's claim, or None to admit it. Changes nothing."""
        if evidence.departed:
            return PeerRefusal(
                RefusalCode.REMOVED, f"member {claim.member_id:x} was removed from the cluster and its id is not reused"
            )
        if claim.incarnation <= max(claim.earlier, default=0):
            return PeerRefusal(RefusalCode.SENDER, "its incarnation is not newer than its previous incarnations")
        for known in (self.known(claim.member_id), evidence.known):
            if not known.store_id:
                continue  # an incarnation alone proves nothing: it may predate a restore from backup
            if claim.store_id != known.store_id:
                return PeerRefusal(
                    RefusalCode.AMNESIA,
                    f"the data directory of member {claim.member_id:x} was replaced: expected store ID "
                    f"{known.store_id:x}, got {claim.store_id:x}",
                )
            if not _knows(claim, known.incarnation):
                return PeerRefusal(
                    RefusalCode.AMNESIA,
                    f"the data directory of member {claim.member_id:x} was restored from an old copy, or a copy of it "
                    f"is in use: its history lacks incarnation {known.incarnation}",
                )
        return None

    def note(self, claim: PeerClaim) -> bool:
        """Record an admitted member. Return whether the record changed and must be persisted."""
        news = KnownIdentity(claim.store_id, claim.incarnation)
        old = self._known.get(claim.member_id)
        if old == news or (old is None and len(self._known) >= MAX_REMEMBERED):
            return False
        assert old is None or (old.store_id in (0, news.store_id) and old.incarnation < news.incarnation), "unchecked"
        self._known[claim.member_id] = news
        return True

    def encode(self, cluster_id: int) -> bytes:
        """Serialize the records as JSON with a checksum."""
        known = {
            f"{member:x}": _PeerRecord(f"{k.store_id:x}", k.incarnation) for member, k in sorted(self._known.items())
        }
        content = _Content(_FORMAT, f"{cluster_id:x}", known)
        return msgspec.json.format(msgspec.json.encode(_File(_checksum(content), content))) + b"\n"

    @classmethod
    def decode(cls, data: bytes, cluster_id: int) -> "PeerIdentities":
        """Parse the output of `encode`, ignoring records of another cluster.

        Raises `DamagedPeerFile` if it is invalid.
        """
        try:
            file = msgspec.json.decode(data, type=_File)
            content = file.content
            known = {
                int(m, 16): KnownIdentity(int(life.store_id, 16), life.incarnation) for m, life in content.known.items()
            }
        except (msgspec.MsgspecError, ValueError) as error:
            raise DamagedPeerFile(str(error)) from error
        if file.checksum != _checksum(content):
            raise DamagedPeerFile("the checksum does not match")
        if content.format != _FORMAT:
            raise DamagedPeerFile(f"unsupported format {content.format}, expected {_FORMAT}")
        return cls(known if content.cluster_id == f"{cluster_id:x}" else {})


def _knows(claim: PeerClaim, incarnation: int) -> bool:
    """Return whether the claim has this incarnation or descends from it."""
    if incarnation == claim.incarnation or incarnation in claim.earlier:
        return True
    return len(claim.earlier) >= MAX_EARLIER and incarnation < min(claim.earlier)


class _PeerRecord(msgspec.Struct):
    store_id: str = msgspec.field(name="birth")
    incarnation: int


class _Content(msgspec.Struct):
    format: int
    cluster_id: str
    known: dict[str, _PeerRecord]


class _File(msgspec.Struct):
    checksum: str
    content: _Content


def _checksum(content: _Content) -> str:
    return hashlib.sha256(msgspec.json.encode(content)).hexdigest()


class DamagedPeerFile(StorageError):
    """The content of ``peers.json`` is damaged."""


class MemberRejected(ConfigError):
    """A peer refused this member because it has lost its data or was removed from the cluster."""


class PeerRegistry:
    """The peer identities, persisted in a file: the transport's `PeerValidator`. Bound to one event loop."""

    def __init__(
        self,
        path: Path,
        cluster_id: int,
        memory: PeerIdentities,
        evidence: Callable[[int], Evidence],
        on_fatal: Callable[[Exception], None],
        disk: Disk,
    ) -> None:
        self.memory = memory
        self._disk = disk
        self._path = path
        self._cluster_id = cluster_id
        self._evidence = evidence
        self._on_fatal = on_fatal
        self._closed = False
        self._saving: asyncio.Future[None] | None = None  # the write in progress
        self._waiting: asyncio.Future[None] | None = None  # the next write, for changes made since that one started

    @classmethod
    def open(
        cls,
        path: Path,
        cluster_id: int,
        *,
        evidence: Callable[[int], Evidence],
        on_fatal: Callable[[Exception], None],
        disk: Disk | None = None,
    ) -> "PeerRegistry":
        """Load the file. If it is missing or damaged, start with no records, which refuses no peer.

        ``evidence`` returns what the replicated state knows about a member. ``on_fatal`` is called if the file cannot
        be written. Raises `StorageError` if it cannot be read.
        """
        disk = OsDisk() if disk is None else disk
        try:
            memory = PeerIdentities.decode(read_durably(path, disk=disk), cluster_id)
        except FileNotFoundError:
            memory = PeerIdentities()
        except DamagedPeerFile as error:
            log.warning("peer identity file is damaged; ignoring it", file=str(path), reason=str(error))
            memory = PeerIdentities()
        except OSError as error:
            raise StorageError(f"cannot read {path}: {error.strerror}") from error
        return cls(path, cluster_id, memory, evidence, on_fatal, disk)

    def judge(self, claim: PeerClaim) -> "PeerRefusal | asyncio.Future[None] | None":
        """Validate a peer's claim, as specified by `rpc.peer.admission.PeerValidator`."""
        refusal = self.memory.judge(claim, self._evidence(claim.member_id))
        if refusal is not None:
            return refusal
        if self.memory.note(claim):
            return self._save()
        return self._waiting or self._saving  # it may be this member's claim that is being written

    def _save(self) -> "asyncio.Future[None]":
        loop = asyncio.get_running_loop()
        if self._saving is None:
            self._saving = loop.create_future()
            self._saving.add_done_callback(retrieve_exception)  # `on_fatal` reports a failure.
            self._write(self._saving)
            return self._saving
        if self._waiting is None:
            self._waiting = loop.create_future()
            self._waiting.add_done_callback(retrieve_exception)
        return self._waiting

    def _write(self, done: "asyncio.Future[None]") -> None:
        content = self.memory.encode(self._cluster_id)
        write = asyncio.get_running_loop().run_in_executor(
            None, partial(write_file, self._path, content, disk=self._disk, temporary=_TEMPORARY)
        )
        write.add_done_callback(partial(self._written, done))

    def _written(self, done: "asyncio.Future[None]", write: "asyncio.Future[None]") -> None:
        error = None if write.cancelled() else write.exception()
        if is_full(error) and not self._closed:
            # The old file is intact, and the new peer is not admitted until it has been recorded.
            log.warning("no disk space to record a peer's identity; delaying its connection", file=str(self._path))
            asyncio.get_running_loop().call_later(_SPACE_S, self._again, done)
            return
        if write.cancelled() or error is not None:
            failure = StorageError(
                f"cannot write {self._path}: {getattr(error, 'strerror', None) or error or 'interrupted'}",
                hint="the file is needed to detect members that have lost their data; free space or check "
                "the disk, then restart this member",
            )
            done.set_exception(failure)
            if self._waiting is not None:
                self._waiting.set_exception(failure)
            self._saving = self._waiting = done  # admit no more peers until the member has stopped
            self._on_fatal(failure)
            return
        done.set_result(None)
        self._saving, self._waiting = self._waiting, None
        if self._saving is not None and not self._closed:
            self._write(self._saving)

    def _again(self, done: "asyncio.Future[None]") -> None:
        if not self._closed:
            self._write(done)

    def close(self) -> None:
        """Stop writing the file. The member is shutting down and admits no more peers."""
        self._closed = True


def rejection_error(accuser: str, member_id: int, refusal: PeerRefusal) -> MemberRejected:
    """Return the error with which this member exits after the peer ``accuser`` has rejected its identity."""
    remove = f"`plasma chainfire member remove {member_id:x}`"
    if refusal.code is RefusalCode.REMOVED:
        return MemberRejected(
            f"this member was removed from the cluster, according to {accuser}: {refusal.reason}",
            hint="to bring this machine back, run `plasma chainfire member add` on the cluster, then start it with an "
            "empty --data-dir and --join",
        )
    return MemberRejected(
        f"this member was refused by {accuser}: {refusal.reason}. It may have lost votes and "
        "writes that the cluster relies on",
        hint=f"run {remove} on the cluster, then start this member with an empty --data-dir and --join ADDRESS. "
        "Or restore the latest copy of its data directory, if it still exists",
    )
