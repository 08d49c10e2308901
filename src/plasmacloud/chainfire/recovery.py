"""Offline disaster recovery: a new cluster from one survivor of a lost quorum, or from a snapshot.

Recovery is never automatic. Every acknowledged write is in the logs of a majority, and the survivor may be the only
member left of that majority. So its *whole* log is kept and applied, including the tail that it never saw committed. A
write in that tail may have been acknowledged or may have failed; there is no way to tell. Writes acknowledged by a
majority that excluded the survivor are lost. `Findings` reports what is known.

The new cluster gets a random ID, and the survivor a new member ID. Members of the old cluster that come back can
therefore never connect to it, vote in it or be mistaken for its members, so there is no split brain.

The lost members may have shown clients revisions that the survivor lacks. The new cluster therefore continues far above
them, with its history compacted, so that watchers are told to reread instead of silently missing changes.

Nothing in the directory changes until the replacements are built and durable beside it. One atomic decision then
replaces log, state and owner together (`raft_storage.install`), and the old files are kept until the next successful
start. So the command can be interrupted at any point and run again.
"""

import contextlib
import os
import shlex
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError, StorageError, reported_as
from plasmacloud.base.files.directories import contents
from plasmacloud.base.tls import TlsFiles
from plasmacloud.chainfire.datadir import data_format, version_of_founders
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.members import ClusterIdentity, Member, found_cluster
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.chainfire.state.state_meta import META_NAME, StateMeta, decode_state_meta
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft.quorum import VoteResult, joint_vote
from plasmacloud.raft_storage.disk import Disk, OsDisk
from plasmacloud.raft_storage.entry import EntryKind, HardState
from plasmacloud.raft_storage.install import (
    FRESH_SUFFIX,
    LOG,
    OWNER,
    PENDING_NAME,
    STATE,
    Pending,
    Replacement,
    decide,
    finish_pending,
    free_aside,
    replacement,
)
from plasmacloud.raft_storage.log_copy import InspectedLog, create_log, inspect_log
from plasmacloud.raft_storage.small_files import write_file
from plasmacloud.raft_storage.snapshot import SnapshotInfo, read_info, restore_state
from plasmacloud.raft_storage.state import StateStore
from plasmacloud.raft_storage.wal_errors import write_error
from plasmacloud.raft_storage.wal_format import Identity, LogMark

MAX_REVISION = 1 << 62
RECOVERY_BUMP = 1_000_000_000
"""The revisions that a recovery skips: far more than the lost members can have been ahead of the survivor."""
_PEERS = "peers.json"
_RESTORING = "restoring"  # marks a directory that holds only an unfinished restore
_CHUNK_BYTES = 256 * 1024
_SOME_FILES = TlsFiles.of(Path("DIR"), "CLIENT")
_COMMIT_BYTES = 32 * 1024 * 1024


class Owner(msgspec.Struct):
    """The fields of ``member.json`` that recovery needs. It omits the store ID, so the next start chooses a new one."""

    name: str
    cluster_id: str
    member_id: str
    incarnation: int
    format: int

    @property
    def identity(self) -> Identity:
        """The cluster ID and member ID as integers."""
        return Identity(int(self.cluster_id, 16), int(self.member_id, 16))


class Findings(msgspec.Struct, frozen=True):
    """A report of the survivor's data and of what is uncertain about it."""

    data_dir: str
    name: str
    cluster_id: str
    member_id: str
    term: int
    applied_index: int
    commit_index: int
    last_index: int
    last_term: int
    uncertain_entries: int
    """The number of entries after the known commit index. They may have been acknowledged, and are kept."""
    uncertain_with_writes: int
    torn_bytes: int
    last_write: str
    revision: int
    keys_history: int
    remains: str
    vanish: tuple[str, ...]
    alone_already: bool


class RecoveryPlan(msgspec.Struct, frozen=True):
    """The survivor's identity in the new cluster."""

    name: str
    peer: str
    token: str
    cluster: ClusterIdentity
    client: str
    """The member's client address as ``host:port``, or empty if it never published one."""
    tls: bool
    """Whether clients connect to it with TLS."""

    @property
    def identity(self) -> Identity:
        """The IDs of the new cluster and its only member."""
        return Identity(self.cluster.cluster_id, self.cluster.members[0].id)


class RecoveryOutcome(msgspec.Struct, frozen=True):
    """The recovered member."""

    cluster_id: str
    member_id: str
    index: int
    term: int
    revision: int
    kept_aside: tuple[str, ...]
    finished_earlier: bool = False


class Survivor:
    """The locked data directory of a stopped member, as opened by `open_survivor`."""

    def __init__(self, data_dir: Path, owner: Owner, log: InspectedLog, disk: Disk) -> None:
        self.data_dir = data_dir
        self.owner = owner
        self._log = log
        self._disk = disk
        with self._state() as machine:
            self._check(machine)
            self.members: tuple[Member, ...] = machine.cluster.members
            self._conf = machine.cluster.conf
            self.findings = self._examine(machine)

    def could_lead_with(self, alive: Collection[int]) -> bool:
        """Return whether this member and the ``alive`` ones form a quorum, in which case no recovery is needed."""
        votes = dict.fromkeys((self.owner.identity.member_id, *alive), True)
        return joint_vote(self._conf.voters, self._conf.outgoing, votes) is VoteResult.WON

    def plan(self, *, name: str | None, peer: str | None) -> RecoveryPlan:
        """Plan the new cluster. Raises `ConfigError` if the survivor's peer address is neither known nor given."""
        name = name or self.owner.name
        own = [member for member in self.members if member.id == self.owner.identity.member_id]
        if peer is None and own and own[0].peers:
            peer = str(own[0].peer)
        if peer is None:
            raise ConfigError(
                f"the peer address of {name} is not recorded in its data directory",
                hint="give it with --listen-peer HOST:PORT",
            )
        token = f"recovered-{self._disk.random_u64():016x}"
        scheme, _, client = (own[0].client_urls[0] if own and own[0].client_urls else "").rpartition("://")
        return RecoveryPlan(name, peer, token, found_cluster(f"{name}={peer}", token), client, scheme == "https")

    def build(self, plan: RecoveryPlan, *, bump_revision: int = RECOVERY_BUMP) -> RecoveryOutcome:
        """Build the new member's files beside the old ones and commit to the replacement. Call `finish` afterwards.

        ``bump_revision`` revisions are skipped; 0 also keeps the history. This blocks. If it raises `StorageError`,
        nothing has changed.
        """
        self._discard_unfinished()
        index, term, revision, version = self._build_state(plan, bump_revision)
        conf = ConfState(voters=frozenset([plan.identity.member_id]))
        hard_state = HardState(max(self._log.hard_state.term, term), 0, index)
        log_path = self.data_dir / (LOG + FRESH_SUFFIX)
        mark = LogMark(index, term, conf.encode())
        create_log(log_path, identity=plan.identity, mark=mark, hard_state=hard_state, disk=self._disk)
        self._write(OWNER + FRESH_SUFFIX, encode_owner(plan.name, plan.identity, self.owner.incarnation, version))
        aside = free_aside(self.data_dir, (OWNER, LOG, STATE, _PEERS, "recovery.json"), disk=self._disk)
        self._write(aside["recovery.json"], msgspec.json.format(msgspec.json.encode(self.findings)) + b"\n")
        parts = [replacement(item, aside=aside[item]) for item in (OWNER, LOG, STATE)]
        if _PEERS in self._disk.list_directory(self.data_dir):
            parts.append(Replacement(_PEERS, "", aside[_PEERS], keep=True))
        decide(self.data_dir, Pending("a recovery", tuple(parts)), disk=self._disk)
        kept = tuple(sorted([part.aside for part in parts] + [aside["recovery.json"]]))
        return RecoveryOutcome(
            f"{plan.identity.cluster_id:x}", f"{plan.identity.member_id:x}", index, term, revision, kept
        )  # fmt: skip

    def _write(self, name: str, data: bytes) -> None:
        try:
            write_file(self.data_dir / name, data, disk=self._disk, temporary="install.tmp")
        except OSError as error:
            raise write_error(f"writing {self.data_dir / name}", error) from error

    def _discard_unfinished(self) -> None:
        for name in (STATE, LOG, OWNER):
            self._disk.remove_tree(self.data_dir / (name + FRESH_SUFFIX))

    def _build_state(self, plan: RecoveryPlan, bump_revision: int) -> tuple[int, int, int, int]:
        """Copy the state, apply the whole log to the copy, and make it that of the new cluster."""
        old, target = self.owner.identity, self.data_dir / (STATE + FRESH_SUFFIX)
        with (
            contextlib.closing(StateStore.open(self.data_dir / STATE, identity=old)) as source,
            source.pin(max_age_s=float("inf")) as pinned,
        ):
            StateStore.build(target, pinned.chunks(_CHUNK_BYTES), pinned.meta(), identity=plan.identity)
        with contextlib.closing(StateStore.open(target, identity=plan.identity)) as store:
            machine = self._restore(store)
            for entry in self._log.entries(machine.applied_index + 1):
                machine.apply_entry(entry)
                if machine.unsaved_bytes > _COMMIT_BYTES:
                    _save(machine, store)
            begin_cluster(machine, plan.cluster)
            checkpoint = machine.take_checkpoint()
            state = checkpoint.state = _bumped(checkpoint.state, bump_revision)
            store.commit(checkpoint.puts, checkpoint.deletes, checkpoint.meta)
            return state.applied_index, state.applied_term, state.revision, machine.cluster.version

    @contextmanager
    def _state(self) -> Iterator[StateMachine]:
        if not (self.data_dir / STATE / "data.mdb").exists():
            raise StorageError(
                f"there is no state in {self.data_dir / STATE}",
                hint="check that --data-dir is a member's data directory",
            )
        with contextlib.closing(StateStore.open(self.data_dir / STATE, identity=self.owner.identity)) as store:
            yield self._restore(store)

    def _restore(self, store: StateStore) -> StateMachine:
        identity, conf = self.owner.identity, ConfState.decode(self._log.mark.conf)
        # Before its first checkpoint only the founders' ids are known; names and addresses come with the log.
        founders = [Member(id=member, name="", peers=()) for member in sorted(conf.all_voters())]
        founding = ClusterState(identity.cluster_id, founders, version_of_founders(self.owner.format))
        return StateMachine.restore(
            store, cluster_id=identity.cluster_id, member_id=identity.member_id, founding=founding
        )

    def _check(self, machine: StateMachine) -> None:
        log = self._log
        if not log.first_index - 1 <= machine.applied_index <= log.last_index:
            raise StorageError(
                f"the state is at index {machine.applied_index}, but the log covers {log.first_index} to "
                f"{log.last_index}: they are not from the same member",
                hint="restore both from the same copy",
            )

    def _examine(self, machine: StateMachine) -> Findings:
        log, own = self._log, self.owner.identity.member_id
        applied, revision, members = machine.applied_index, machine.store.revision, machine.cluster.members
        commit = max(log.hard_state.commit, applied)
        first = max(commit + 1, log.first_index)
        uncertain = [entry.kind for entry in log.entries(first)] if first <= log.last_index else []
        names = {member.id: _label(member) for member in members}
        return Findings(
            data_dir=str(self.data_dir),
            name=self.owner.name,
            cluster_id=self.owner.cluster_id,
            member_id=self.owner.member_id,
            term=log.hard_state.term,
            applied_index=applied,
            commit_index=commit,
            last_index=log.last_index,
            last_term=log.last_term,
            uncertain_entries=len(uncertain),
            uncertain_with_writes=sum(1 for kind in uncertain if kind is not EntryKind.EMPTY),
            torn_bytes=log.torn.torn_bytes if log.torn else 0,
            last_write=_written_at(log.newest_segment),
            revision=revision,
            keys_history=len(machine.store.index.history),
            remains=names.get(own, f"{self.owner.name} ({own:x})"),
            vanish=tuple(sorted(label for member, label in names.items() if member != own)),
            alone_already=machine.cluster.conf.all_members() == {own} and not uncertain,
        )


@contextmanager
def open_survivor(data_dir: Path, *, disk: Disk | None = None) -> Iterator[Survivor | None]:
    """Lock and inspect a data directory without changing it. Yield None if this completed an interrupted recovery.

    Raises `DirectoryInUse` while the member runs, `ConfigError` if this is not a data directory, or `StorageError`.
    """
    disk = OsDisk() if disk is None else disk
    if not (data_dir / OWNER).exists() and not (data_dir / PENDING_NAME).exists():
        raise ConfigError(f"{data_dir} is not a data directory: it has no {OWNER}", hint="see --data-dir")
    with contextlib.ExitStack() as held:
        with reported_as(StorageError, f"locking {data_dir} failed"):
            held.callback(disk.lock_directory(data_dir).release)
        if finish_pending(data_dir, change_owner=True, disk=disk) is not None:
            yield None
            return
        owner = read_owner(data_dir)
        log = held.enter_context(inspect_log(data_dir / LOG, disk=disk))
        if log.identity != owner.identity:
            raise StorageError(f"{data_dir / OWNER} and the log in {data_dir / LOG} belong to different members")
        yield Survivor(data_dir, owner, log, disk)


def finish(data_dir: Path, *, disk: Disk | None = None) -> None:
    """Complete the replacement that `Survivor.build` committed to, after `open_survivor` has released the lock."""
    finish_pending(data_dir, change_owner=True, disk=disk)


def read_owner(data_dir: Path) -> Owner:
    """Return the owner of a data directory. Raises `ConfigError` if ``member.json`` is unreadable."""
    try:
        owner = msgspec.json.decode((data_dir / OWNER).read_bytes(), type=Owner)
        _ = owner.identity
    except OSError as error:
        raise ConfigError(f"cannot read {data_dir / OWNER}: {error.strerror}") from error
    except (msgspec.MsgspecError, ValueError) as error:
        raise ConfigError(f"{data_dir / OWNER} cannot be read: {error}") from error
    return owner


def encode_owner(name: str, identity: Identity, incarnation: int, version: int) -> bytes:
    """Encode a ``member.json`` without a store ID, for a cluster of the given ``version``."""
    owner = Owner(name, f"{identity.cluster_id:x}", f"{identity.member_id:x}", incarnation, data_format(version))
    return msgspec.json.format(msgspec.json.encode(owner)) + b"\n"


def begin_cluster(machine: StateMachine, cluster: ClusterIdentity) -> None:
    """Turn the state into that of a new cluster: keep the data, and drop the old members and sessions."""
    machine.cluster = ClusterState.founded(cluster, machine.cluster.version)
    machine.sessions = {}


def grow_commands(
    plan: RecoveryPlan,
    data_dir: Path,
    vanished: Sequence[str],
    listen_client: str,
    certificates: TlsFiles | None = None,
) -> list[str]:
    """Return the commands that start the survivor and then add the other members one at a time.

    ``certificates`` are the TLS files of the operator's client. The members' own are not known here, so DIR stands for
    their directory, and ``--client-auth`` is included as the safe default.
    """
    serve_tls = " --tls DIR --client-auth" if plan.tls else ""
    client_tls = _client_flags(certificates or (_SOME_FILES if plan.tls else TlsFiles()))
    start = (
        f"plasma chainfire serve --name {shlex.quote(plan.name)} --data-dir {shlex.quote(str(data_dir))} "
        f"--listen-client {listen_client} --listen-peer {plan.peer} "
        f"--initial-cluster {shlex.quote(f'{plan.name}={plan.peer}')} --cluster-token {plan.token}{serve_tls}"
    )
    commands = [start]
    for label in vanished:
        name, _, rest = label.partition(" ")
        peer = rest.partition(" at ")[2] or "HOST:PORT"
        name = shlex.quote(name) if name != "(unnamed)" else "NAME"
        commands += [
            f"plasma chainfire member add {name} {peer} --endpoints {listen_client}{client_tls}",
            f"plasma chainfire serve --name {name} --data-dir NEW_EMPTY_DIR --listen-client HOST:PORT "
            f"--listen-peer {peer} --join {listen_client}{serve_tls}",
        ]
    return commands


def _client_flags(files: TlsFiles) -> str:
    given = (("cacert", files.authority), ("cert", files.certificate), ("key", files.key))
    return "".join(f" --{flag} {shlex.quote(str(path))}" for flag, path in given if path is not None)


# --- a new cluster from a snapshot -----------------------------------------------------------------------------------


def restore_member(
    snapshot: Path,
    data_dir: Path,
    *,
    name: str,
    cluster: ClusterIdentity,
    bump_revision: int = 0,
    disk: Disk | None = None,
) -> SnapshotInfo:
    """Create the data directory of one founder of a new cluster from a snapshot.

    The new cluster starts ``bump_revision`` revisions above the snapshot, with all earlier ones compacted
    (`_founded_meta`). Every founder ends up with the same state at the same index. An interrupted restore starts over
    when run again, because only the last step makes the directory a member's.

    Raises `ConfigError` if the directory is not empty, `DamagedSnapshot`, or `StorageError`.
    """
    disk = OsDisk() if disk is None else disk
    identity = Identity(cluster.cluster_id, cluster.member(name).id)
    info = read_info(snapshot, disk=disk)
    state = decode_state_meta(info.meta)
    newest, version = state.revision, ClusterState.decode(state.cluster).version
    if not 0 <= bump_revision <= MAX_REVISION - newest:
        raise ConfigError(
            f"--bump-revision {bump_revision} is out of range: the snapshot is at revision {newest}",
            hint="use a number safely above the revisions that the cluster may have made since the snapshot",
        )
    if cluster.cluster_id == info.cluster_id:
        raise ConfigError(
            f"the new cluster would have the same ID as the old one, {info.cluster_id:x}",
            hint="choose a --cluster-token that was never used",
        )
    try:
        _claim(data_dir, disk)
        restore_state(
            snapshot,
            data_dir / STATE,
            identity=identity,
            disk=disk,
            change_meta=lambda info: {META_NAME: _founded_meta(info, cluster, bump_revision)},
        )
        mark = LogMark(info.index, info.term, ClusterState.founded(cluster).conf.encode())
        hard_state = HardState(info.term, 0, info.index)
        create_log(data_dir / LOG, identity=identity, mark=mark, hard_state=hard_state, disk=disk)
        write_file(data_dir / OWNER, encode_owner(name, identity, 0, version), disk=disk, temporary="member.tmp")
        disk.remove(data_dir / _RESTORING)
        disk.sync_directory(data_dir)
    except OSError as error:
        raise write_error(f"restoring into {data_dir}", error) from error
    return info


def _claim(data_dir: Path, disk: Disk) -> None:
    """Claim a directory for the restore. It must be empty or left by an interrupted restore."""
    disk.make_directory(data_dir)
    names = contents(disk.list_directory(data_dir)) - {"LOCK"}
    if OWNER in names or (names and _RESTORING not in names and names != {"restoring.tmp"}):
        raise ConfigError(
            f"{data_dir} is not empty", hint="restore into a new directory, or move the old one away first"
        )
    write_file(data_dir / _RESTORING, b"a snapshot is being restored into this directory\n", disk=disk,
               temporary="restoring.tmp")  # fmt: skip
    for name in (STATE, LOG):
        disk.remove_tree(data_dir / name)


def _founded_meta(info: SnapshotInfo, cluster: ClusterIdentity, bump_revision: int) -> bytes:
    """Return the snapshot's metadata, rewritten for the new cluster.

    The old cluster may have advanced past the snapshot, so its watchers and caches may know revisions that the new one
    would reuse for other changes. Starting far above them, with everything earlier compacted, gives such clients a
    compaction error that makes them reread, instead of silently missing changes.
    """
    state = decode_state_meta(info.meta)
    version = ClusterState.decode(state.cluster).version
    founded = msgspec.structs.replace(state, sessions={}, cluster=ClusterState.founded(cluster, version).encode())
    return msgspec.msgpack.encode(_bumped(founded, bump_revision))


def _bumped(state: StateMeta, bump_revision: int) -> StateMeta:
    """Return the state ``bump_revision`` revisions later, with everything before that compacted. 0 changes nothing."""
    if not bump_revision:
        return state
    revision = state.revision + bump_revision
    return msgspec.structs.replace(state, revision=revision, compact_revision=revision, compaction_pending=True)


def _save(machine: StateMachine, store: StateStore) -> None:
    checkpoint = machine.take_checkpoint()
    store.commit(checkpoint.puts, checkpoint.deletes, checkpoint.meta)
    machine.checkpoint_done()


def _label(member: Member) -> str:
    place = f" at {member.peer}" if member.peers else ""
    role = ", learner" if member.is_learner else ""
    return f"{member.name or '(unnamed)'} ({member.id:x}{role}){place}"


def _written_at(path: Path) -> str:
    """Return a file's modification time. It comes from the file system's clock, so it is only a hint."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(os.stat(path).st_mtime))
