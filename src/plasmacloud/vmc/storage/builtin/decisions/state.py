"""The inputs and the results of `plasmacloud.vmc.storage.builtin.decisions.steps`."""

from collections.abc import Iterable, Mapping
from enum import Enum, IntEnum
from typing import Final, Self

import msgspec

from plasmacloud.vmc.model.disk_history import History
from plasmacloud.vmc.model.invariants import Violation
from plasmacloud.vmc.model.site_roles import SiteLink
from plasmacloud.vmc.model.storage_records import DEFAULT_REPLICAS, Copies
from plasmacloud.vmc.storage.shared.disks import steps
from plasmacloud.vmc.storage.shared.disks.volume_changes import AmendSpec, Grow, MakeVolume, RemoveVolume, Restore


class MirrorState(Enum):
    """The state of a primary's mirror to a secondary."""

    CONNECTING = "connecting"
    COPYING = "copying"  # writes are forwarded, and the resync is running
    READY = "ready"  # the replicas are equal, and each write and flush is completed by both
    BROKEN = "broken"  # the secondary does not respond, hangs, or could not write


class MirrorView(msgspec.Struct, frozen=True):
    epoch: int
    state: MirrorState


class Condition(IntEnum):
    """What is wrong with the data of a replica, from nothing to the worst. A resync restores `SOUND`."""

    SOUND = 0
    UNVERIFIED = 1  # It has all writes, but checksums are missing or unreadable, so damage would go unnoticed.
    FAILED = 2  # A read or a sync has failed, so data may be missing.
    FAILED_UNVERIFIED = 3
    SUSPECT = 4  # Acknowledged writes may be missing, whatever the history says. See `DiskMetadata.suspect`.
    PARTIAL = 5  # An unfinished resync has written to an otherwise sound replica, which is not a usable disk.
    PARTIAL_SUSPECT = 6

    @classmethod
    def of(cls, *, unverified: bool, failed: bool, suspect: bool, partial: bool) -> "Condition":
        if partial:
            return cls.PARTIAL_SUSPECT if unverified or failed or suspect else cls.PARTIAL
        if suspect:
            return cls.SUSPECT
        return ((cls.SOUND, cls.UNVERIFIED), (cls.FAILED, cls.FAILED_UNVERIFIED))[failed][unverified]


class ReplicaState(msgspec.Struct, frozen=True, kw_only=True):
    """What this server knows about its replica of a disk, apart from the record."""

    sizes: Mapping[str, int] = {}
    """The sizes of the local volumes."""
    has_unavailable_volumes: bool = False
    """Whether the replica has volumes on a drive that has failed or is not mounted."""
    made: frozenset[str] = frozenset()
    """The volumes that this server has created since it became the primary."""
    task: str = ""
    """The progress of the creation, growth or rollback of a volume that is running."""
    task_problem: str = ""
    """The error of the last failed creation, growth or rollback of a volume."""
    task_may_retry: bool = True
    restored: str = ""
    """The rollback that this server has carried out since it became the primary."""
    live_restore: str | None = None
    """None until `OpenArrivals`. It is then empty if no block is missing; see `Arrivals.state`."""
    awaits_backup: bool = False
    """See `Arrivals.keeps_guest_waiting`."""
    incoming: frozenset[int] = frozenset()
    """The epochs whose export for the primary's writes is open."""
    epoch: int = 0
    """The last epoch in which this replica was opened as a secondary or took over, from the metadata."""
    was_secondary: bool = False
    """Whether the replica was opened as a secondary in ``epoch``, so that it may hold unsynced writes."""
    intact: bool = True
    """Whether the machine has stayed up since ``epoch`` began. A reboot would have lost unflushed writes."""
    condition: Condition = Condition.SOUND
    ailing: bool = False
    """The local disk hangs or cannot write, but has lost nothing."""
    shared: bool = False
    """Whether another server may have taken over as the primary, from the metadata."""
    term: int | None = None
    """The `Copies.term` that this process has committed as the primary."""
    mirrors: Mapping[str, MirrorView] = {}
    fresh: Mapping[str, int] = {}
    """The link epoch of each secondary that this process has committed, but has not attached yet."""
    avoided: frozenset[str] = frozenset()
    """The servers whose last resync failed so recently that it is too early to retry."""
    pausing: bool = False
    """Whether a step has just failed, and it is too early to retry."""
    history: History = ()
    """The history of the local data. It is empty until the replica has been in sync under 0.4.0 or later."""
    record: Copies | None = None
    """The record from which ``history`` was saved, which describes the local volumes."""
    site: SiteLink | None = None
    """The VM's role between two sites, from the definition that the replica has saved."""
    ahead: bool = False
    """Whether only this replica has an isolated guest's acknowledged writes. `Share` and a resync clear it."""
    verified_by: frozenset[str] | None = None
    """The servers that the local data was compared with, if some of it is unverified. See `files.provenance`."""

    def mirrors_in(self, state: MirrorState) -> set[str]:
        """Return the secondaries whose mirror has this state."""
        return {name for name, mirror in self.mirrors.items() if mirror.state is state}


class Remedy(Enum):
    """What a primary does about the broken mirror of an in-sync secondary."""

    WAIT = "wait"  # Writes are held, because the fault may pass or be local.
    RECONNECT = "reconnect"  # The mirror broke in a network interruption that has ended.
    DROP = "drop"


class Peer(msgspec.Struct, frozen=True, kw_only=True):
    """What a server knows about another server of its pool, or about itself. None means that a fact is unknown."""

    address: str = ""  # empty unless it is another server that holds a lease
    answers: bool | None = False  # whether it responds to this server's probes
    failing: bool = False  # It reports a failing drive.
    excused: bool = False  # It has no lease, but keeps its roles for now, because the cluster has a longer lease.
    well_connected: bool | None = None  # It has shown a working link, or else has lost all peers or has lossy links.
    host_reaches: bool | None = None  # whether the VM's host reaches it
    kept_power: bool = False  # It is an in-sync secondary, and no power cut has taken its unflushed writes.
    outdated: bool = False  # Its replica was once in sync, and so needs only the changes.
    expected: bool = False  # Its dropped replica may return soon, so that no other server gets a full copy yet.
    remedy: Remedy = Remedy.DROP

    @property
    def is_healthy(self) -> bool:
        return bool(self.answers) and not self.failing


_UNKNOWN: Final = Peer()


class PoolView(msgspec.Struct, frozen=True, kw_only=True):
    """The deciding server's own state, and its view of the pool's other servers."""

    name: str
    pool: str
    address: str
    tls: bool = False
    """Whether ``address`` requires TLS."""
    leads: bool = True
    """Whether this server holds the pool's record."""
    peers: Mapping[str, Peer] = {}
    settled: bool = True
    """Whether this server has been up for so long that peers which started with it would have registered."""
    holds: bool = False
    """Whether the cluster is shutting down or starting, so that absent servers are awaited and not replaced."""
    copying: bool = False
    """Whether the limit of concurrent resyncs is reached."""
    wanted: int = DEFAULT_REPLICAS
    order: tuple[str, ...] = ()
    """The servers that may hold this disk. The first ``wanted`` should hold it, and the first should serve it."""
    may_move: bool = False
    """Whether it is this disk's turn to move to better servers."""
    may_discard: bool = False
    """Whether a replica that the disk no longer needs may be deleted now."""
    guest_is_idle: bool = True
    """Whether the guest has paused for a handover, or the wait has timed out. Safety does not depend on it."""
    incarnation: str = ""
    """The `DiskHandle.incarnation`, from which the marks in the history are derived."""
    store_id: int = 0
    starting: bool = False
    """Whether this process has only just registered. Unlike ``settled``, this is not reset by a new lease."""

    def peer(self, name: str) -> Peer:
        return self.peers.get(name, _UNKNOWN)

    def with_peers(self, names: Iterable[str], **facts: object) -> Self:
        """Return the view in which these servers have the given fields of `Peer`."""
        changed = {name: msgspec.structs.replace(self.peer(name), **facts) for name in names}
        return msgspec.structs.replace(self, peers={**self.peers, **changed}) if changed else self


class Commit(msgspec.Struct, frozen=True):
    """Write the record if it is unchanged since it was read. A record without holders is deleted.

    With ``takes_over``, the owner record must be unchanged too. Otherwise the previous primary may have opened the disk
    for a higher generation, and this one would reopen it for a lower one.
    """

    copies: Copies
    takes_over: bool = False


class OpenIncoming(msgspec.Struct, frozen=True):
    """Record the epoch, create the replica's file, and open the export for the primary's writes.

    With ``in_sync``, the replica only gets a new primary. With ``keep_usable``, the resync is staged.
    """

    epoch: int
    size_bytes: int
    in_sync: bool = False
    keep_usable: bool = False


class CloseIncoming(msgspec.Struct, frozen=True):
    """Close the exports of these epochs. The step is complete only when none of their writes is in flight."""

    epochs: frozenset[int]


class Adopt(msgspec.Struct, frozen=True):
    """Promote a secondary: close the exports of these epochs, sync the files, and record the new role.

    ``epoch`` is that of the record that makes it the primary. This fences ``generation`` on the old primary. The guest
    of ``lost_generation`` must be restarted, because a power cut has lost its unflushed writes.
    """

    epochs: frozenset[int]
    epoch: int
    generation: int = 0
    lost_generation: int = 0
    forced: bool = False
    """Whether an operator has promoted the replica although it is outdated or has failed."""
    record: Copies | None = None
    """The record whose history is saved in the same write, as by `SaveHistory`."""


class SaveHistory(msgspec.Struct, frozen=True):
    """Record durably that this replica has the history and the volumes of ``record``."""

    record: Copies


class Share(msgspec.Struct, frozen=True):
    """Record durably whether another server may take over from now on."""

    shared: bool


class DeriveChecksums(msgspec.Struct, frozen=True):
    """Let the last copy compute its missing checksums from its data, and count those blocks as unverified."""


class Attach(msgspec.Struct, frozen=True):
    """Make a mirror to this secondary. If it is ``in_sync`` already, requests wait for it from the start."""

    epoch: int
    replica: str
    address: str
    in_sync: bool = False


class Detach(msgspec.Struct, frozen=True):
    """Remove a mirror. From then on, this server acknowledges writes without that secondary."""

    replica: str


class StepDown(msgspec.Struct, frozen=True):
    """Close these generations' exports and remove all mirrors, without acknowledging the writes that wait for them."""

    generations: frozenset[int]
    reconnects: bool = False
    """Whether this server stays the primary, and begins a new term as after a restart."""


class OpenArrivals(msgspec.Struct, frozen=True):
    """Start to load the map of a live restore, so that its missing blocks can be delivered."""


ReplicaStep = OpenIncoming | CloseIncoming | Adopt | SaveHistory | Share | DeriveChecksums | Attach | Detach
VolumeStep = MakeVolume | Grow | RemoveVolume | Restore
Step = steps.Step | Commit | AmendSpec | StepDown | OpenArrivals | ReplicaStep | VolumeStep | Violation
