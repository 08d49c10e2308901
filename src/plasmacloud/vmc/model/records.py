"""What the VM plane keeps in the store: one kind of record under each prefix, and one writer for each kind.

::

    /plasmacloud/vmc/v1/hosts/HOST      `HostRecord`   the host's agent, at its start; stays when the host is gone
    /plasmacloud/vmc/v1/alive/HOST      `HostLease`    the host's keeper, under its lease: no key, no host
    /plasmacloud/vmc/v1/switches/HOST   `Switch`       the host's agent: where the tunnels of the others end
    /plasmacloud/vmc/v1/drains/HOST     `Drain`        users: the host is to be empty
    /plasmacloud/vmc/v1/deaths/HOST     `ConfirmedDeath`  users: the host is dead; its next lease ends that
    /plasmacloud/vmc/v1/pools/POOL      `PoolRecord`   the pool's server that makes its disks, under its lease
    /plasmacloud/vmc/v1/servers/POOL/S  `DiskServer`   each server of the pool, under its lease
    /plasmacloud/vmc/v1/image-servers/POOL/ADDRESS  `ImageServer`  each server of the pool that takes images, as well
    /plasmacloud/vmc/v1/vms/VM          `VmSpec`       users: what they want
    /plasmacloud/vmc/v1/owners/VM       `Owner`        the controller: who may run the VM, in which generation
    /plasmacloud/vmc/v1/copies/DISK     `Copies`       the pool's servers: which one serves the disk, which has a copy
    /plasmacloud/vmc/v1/exports/VM      `Export`       the server of its disk: the open way to it; the fence proof
    /plasmacloud/vmc/v1/reports/VM      `Report`       the agent of the VM's host: what really runs
    /plasmacloud/vmc/v1/arrivals/VM     `Arrival`      the agent of the host that a running VM is to move to
    /plasmacloud/vmc/v1/departures/VM   `Departure`    the agent of the host that it moves away from
    /plasmacloud/vmc/v1/moves/VM/GEN    `Move`         the controller: why and when a generation began, step by step
    /plasmacloud/vmc/seeds/v1/VM        `CloudInit`    users, with a new VM; read by the host that starts it, only then

So nobody waits for a lock, and a write that comes late can only be about a generation that is over. Values are JSON,
so that any client of the store can read them. A reader ignores fields that it does not know.

There is never a second copy of a VM that can write, because:

1. A generation belongs to one host and one life of its keeper, for good. The controller raises it with each change of
   host, each new start, and when it takes a VM from a host that does not answer.
2. The pool's server opens the disk for the owner's generation only, and not before it has closed it for all lower ones;
   then it writes that into `Export`. It never opens it again for a lower generation.
3. The controller sets `Phase.STARTING` only when the `Export` of this generation is there.
4. A host starts a VM once in a generation, in `Phase.STARTING`, and only if the generation is its own. It ends what
   runs of any other generation or ``uuid`` than the owner's.

A VM that moves while it runs obeys the same four rules: its next host prepares a guest of the next generation, which
has no way to the disk, and fills it with the memory of the one that runs. Besides:

5. The guest that is copied stands still when its memory is complete over there, and `Departure.complete` says so. It
   goes on only when the controller has given the move up, and the other only when the next generation is in the store.
   Which of the two it is, one transaction decides. The number of a move that was given up is never used again.

Times are wall-clock nanoseconds of whoever wrote them: for people and reports, never for a decision.
"""

from enum import Enum
from typing import Annotated, Literal, TypeVar

import msgspec

PREFIX = "/plasmacloud/vmc/v1/"
"""The number is that of the format: a record that old readers would misread gets another one."""
HOSTS = PREFIX + "hosts/"
ALIVE = PREFIX + "alive/"
SWITCHES = PREFIX + "switches/"
DRAINS = PREFIX + "drains/"
DEATHS = PREFIX + "deaths/"
POOLS = PREFIX + "pools/"
SERVERS = PREFIX + "servers/"
IMAGE_SERVERS = PREFIX + "image-servers/"
COPIES = PREFIX + "copies/"
VMS = PREFIX + "vms/"
OWNERS = PREFIX + "owners/"
EXPORTS = PREFIX + "exports/"
REPORTS = PREFIX + "reports/"
ARRIVALS = PREFIX + "arrivals/"
DEPARTURES = PREFIX + "departures/"
MOVES = PREFIX + "moves/"
SEEDS = "/plasmacloud/vmc/seeds/v1/"
"""Not below `PREFIX`, of which every host has a copy."""

CONTROLLER_ELECTION = "vmc-controller"

MAX_PRIORITY = 100
"""Of a VM; and the lowest is as far below 0."""


Network = Literal["none", "user"]


class Phase(Enum):
    """How far a VM is on its way. The controller moves it on, by the table in `lifecycle`."""

    STOPPED = "stopped"  # no host has it; nothing runs
    WAITING = "waiting"  # it should run, no host has it, and none can take it now
    FENCING = "fencing"  # a host is chosen; the ways of older generations to the disk are being closed
    STARTING = "starting"  # they are, and the proof is recorded: the host may start it
    RUNNING = "running"  # the host has said that it runs; a host that is cut off keeps it until another can take it
    MIGRATING = "migrating"  # it runs, and is copied to another host
    STOPPING = "stopping"  # the host is to end it
    FAILED = "failed"  # it ended by itself too often; `plasma vm start` tries again


HAS_GUEST = frozenset({Phase.STARTING, Phase.RUNNING, Phase.MIGRATING, Phase.STOPPING})
"""In these phases the VM's host may have a process of it, with a console."""


class RunState(Enum):
    """What a host has of a VM."""

    RUNNING = "running"
    PAUSED = "paused"  # as its user wants it; or by the keeper, while the host has no lease
    BLOCKED = "io-error"  # the disk cannot be reached; the guest stands still
    ENDED = "ended"  # there is no process any more; see `Report.status`


class HostRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A host and what it can do."""

    name: str
    incarnation: str
    """Random for each life of the keeper: VMs of an earlier one are dead."""
    boot_id: str
    accelerator: str  # "kvm" or "tcg", proven by booting a guest
    cpu: str = ""  # model of the processors; a running guest can only move between equal ones
    qemu: str  # version
    cpus: int
    memory_mib: int
    console: str = ""  # host:port of the agent's consoles, as clients reach it
    tunnels: bool = False  # its VMs can be on networks that reach other hosts
    bridges: tuple[str, ...] = ()  # on which it can put cards of VMs
    reaches: dict[str, bool] = {}  # by the address of each server of disks: whether it answers this host
    ovn: bool = False  # it can put them on OVN
    tls: bool = False  # it speaks TLS there, and takes the memory of guests that move so
    certificate: bool = False  # it has one, so it can reach others that speak TLS only
    hardware: int = 1  # the newest hardware version that it can provide; see `hardware`
    started_ns: int = 0


class HostLease(msgspec.Struct, frozen=True, kw_only=True):
    """The host's keeper has the host's lease."""

    incarnation: str
    since_ns: int = 0


class Switch(msgspec.Struct, frozen=True, kw_only=True):
    """The switch of a host, for the others. It may have ended together with its host."""

    incarnation: str
    address: str  # host:port
    tls: bool = False  # it takes connections over TLS only


class Drain(msgspec.Struct, frozen=True, kw_only=True):
    """The host gets no VM any more, and those that it has go elsewhere. As long as the record is there."""

    reason: str = ""
    disks: bool = False  # those that it serves leave it, too
    since_ns: int = 0


class ConfirmedDeath(msgspec.Struct, frozen=True, kw_only=True):
    """An operator says that the host is dead. See `vmc.service.confirm_dead`."""

    operator: str
    reason: str
    since_ns: int = 0


class PoolRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A server of disks."""

    name: str
    address: str  # host:port of its NBD server, as hosts reach it
    free_bytes: int = 0
    images: tuple[str, ...] = ()
    unbootable: dict[str, str] = {}  # by image: why it cannot boot, and what to do
    min_memory_mib: dict[str, int] = {}  # by image, where it is known that a guest does not boot with less
    default_memory_mib: dict[str, int] = {}  # by image, where a VM should get more than usual unless its user decides
    tls: bool = False  # it speaks TLS there


class DiskServer(msgspec.Struct, frozen=True, kw_only=True):
    """One of the servers that keep the disks of a pool."""

    name: str  # for good: it lies in the server's directory
    pool: str
    address: str  # host:port of its NBD server, as hosts and the other servers reach it
    host: str = ""  # of VMs, on the same machine
    stands_in_for: str = ""  # it serves nothing, and waits for the shared directory of this server
    free_bytes: int = 0
    tls: bool = False  # it speaks TLS there


class ImageServer(msgspec.Struct, frozen=True, kw_only=True):
    """Where a server of the pool takes images. See `vmc.storage.images.protocol`."""

    pool: str
    address: str
    tls: bool = False  # it speaks TLS there


class Copies(msgspec.Struct, frozen=True, kw_only=True):
    """Where a disk is. Changed only by servers of its pool, and only from the version that they have seen.

    ``server`` alone opens the disk to hosts. While ``in_sync``, it acknowledges no write that ``replica`` lacks, and so
    that one may take its place. If the record is also ``durable``, it may do so even after a power cut of its own.
    """

    vm: str
    uuid: str
    pool: str
    epoch: int  # raised with each change of server, and each time that a copy has to begin anew
    server: str  # `DiskServer.name`
    replica: str = ""
    in_sync: bool = False
    durable: bool = False  # the primary forwards each flush; servers of release 0.2.0 do not, and drop this field
    before: str = ""  # the server that was replaced: has the same until the new one has opened the disk
    size_bytes: int = 0
    holders: tuple[str, ...] = ()  # servers that may have a file of it
    deleted: bool = False  # the VM is; each holder removes its file, and the last one this record
    since_ns: int = 0


class VmSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A VM as its user wants it. ``uuid`` is new for each VM, also when a name is used again."""

    name: str
    uuid: str
    image: str
    cpus: Annotated[int, msgspec.Meta(ge=1)] = 1
    memory_mib: Annotated[int, msgspec.Meta(ge=1)] = 64
    disk_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0  # 0: as large as the image
    pool: str = "default"
    running: bool = True
    """Whether it should run."""
    deleted: bool = False
    """The controller ends it, the pool removes its disk, and then the records go."""
    force: bool = False
    """With ``running=False``: cut its power instead of asking the guest to shut down."""
    paused: bool = False
    """While it runs: its processors stand still."""
    starts: int = 0
    """Counts `plasma vm start`: a higher number takes a VM out of `Phase.FAILED`, and starts one that powered off."""
    restarts: int = 0
    """Counts `plasma vm restart`: while it runs, a higher number has it shut down and start anew."""
    migrations: int = 0
    """Counts `plasma vm migrate`: while it runs, a higher number has it move."""
    migrate_to: str = ""
    """The host that the last of these wants. Empty: any."""
    local_disk: bool = False
    """Its disk follows it, to hosts that have a server of its pool."""
    priority: Annotated[int, msgspec.Meta(ge=-MAX_PRIORITY, le=MAX_PRIORITY)] = 0
    """The VMs with the highest get room, and are started, first."""
    after: tuple[str, ...] = ()
    """VMs that are started before this one, when all are to be started."""
    spread: str = ""
    """VMs with the same word here run on different hosts, as far as there is room."""
    network: Network = "none"
    """``user``: QEMU's user mode, out through its host and not in."""
    segment: str = ""
    """The network of VMs, or ``bridge:NAME``; ``network`` is ``none`` then. See `vmc.network.names`."""
    screen: bool = False
    """Its host serves its display by VNC, and it has a pointer. It then has a display adapter in every version."""
    hardware: int = 1
    """The hardware version that it gets at its next start. See `hardware`."""
    cloud_init: str = ""
    """`cloud_init.digest` of the `CloudInit` that belongs to it; empty: it has none."""
    created_ns: int = 0


class CloudInit(msgspec.Struct, frozen=True, kw_only=True):
    """Files for cloud-init. See `cloud_init`."""

    user_data: str
    meta_data: str = ""
    network_config: str = ""


class Owner(msgspec.Struct, frozen=True, kw_only=True):
    """Who may run a VM. Each change of host, and each new start, raises the generation."""

    uuid: str
    generation: int
    phase: Phase
    host: str = ""
    incarnation: str = ""  # of the host's keeper
    reason: str = ""  # why it is in this phase, in words, for people
    cause: str = ""  # why this generation began, a `Cause` of `lifecycle`; while it waits: why the next one will
    starts: int = 0  # the `VmSpec.starts` that this generation obeys
    restarts: int = 0  # the same for `VmSpec.restarts`
    cpus: int = 0  # that this generation was started with; 0: as in `VmSpec`
    memory_mib: int = 0
    network: Network | None = None  # None: as in `VmSpec`, and so is `segment`
    segment: str = ""
    screen: bool | None = None  # None: as in `VmSpec`
    failures: int = 0  # how often in a row it could not be started, or ended by itself soon
    next_host: str = ""  # of one that moves: the host has room for it, and keeps that
    next_incarnation: str = ""  # of one that is migrating: the life of that host's keeper
    next_generation: int = 0  # the highest number that a migration has taken
    migrations: int = 0  # the `VmSpec.migrations` that was obeyed
    stayed: str = ""  # why the last migration did not happen
    drain_attempts: int = 0  # how often a drain has tried to move this generation while it runs


class Export(msgspec.Struct, frozen=True, kw_only=True):
    """The way to a VM's disk.

    That it is written proves that every way of a generation below this one is closed, and that none of their writes
    can come any more: the fence proof of a failover.
    """

    uuid: str
    generation: int
    name: str  # of the NBD export; see `export_name`. Empty: none is open
    address: str = ""  # host:port of the NBD server
    tls: bool = False  # it speaks TLS only
    closed: tuple[str, ...] = ()  # exports that were open and were closed for this
    closed_ns: int = 0
    opened_ns: int = 0
    problem: str = ""  # why there is none, such as an image that does not exist
    moving: bool = False  # another server is about to get the disk or its copy: the guest is to pause until then
    writes_lost: bool = False  # by a power cut of the server, so the generation before this one must not go on
    disk_removed: bool = False  # the VM was deleted, and nothing of its disk is left


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """What a host has of a VM, for the generation that it was told to run."""

    uuid: str
    generation: int
    host: str
    state: RunState
    pid: int = 0
    started_ns: int = 0  # QEMU was started
    running_ns: int = 0  # the guest's first instruction was about to run
    status: str = ""  # of an ended one: "powered off", "exit 1: what it said", "signal 9"
    clean: bool = False  # it ended because the guest powered off or the host was told to end it
    hardware: int = 1  # the hardware version that the guest runs with, which may differ from `VmSpec.hardware`


class Arrival(msgspec.Struct, frozen=True, kw_only=True):
    """A host is ready to take a running VM, or says why it cannot. ``generation``: `Owner.next_generation`."""

    uuid: str
    generation: int
    host: str
    address: str = ""  # host:port where QEMU waits for the guest's memory
    tls: bool = False  # over TLS only
    hardware: int = 1  # the hardware version that this QEMU was started with
    problem: str = ""


class Departure(msgspec.Struct, frozen=True, kw_only=True):
    """How far the copy of a running VM is. ``generation``: `Owner.next_generation`."""

    uuid: str
    generation: int
    host: str
    copied_bytes: int = 0
    left_bytes: int = 0
    complete: bool = False  # all of its memory is there, and here it stands still
    stopped_ns: int = 0  # since then
    problem: str = ""  # the copy has failed, and it goes on here


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """How a generation came about. Steps that have not happened are 0."""

    uuid: str
    generation: int
    cause: str  # a `Cause` of `lifecycle`, such as "host lost"
    from_host: str = ""
    to_host: str = ""
    why: str = ""  # that host: what placement said
    confirmed: str = ""  # that the host before is dead: by whom, and his reason
    proof: str = ""  # "export": the storage has closed what `closed` names
    closed: tuple[str, ...] = ()
    controller: str = ""  # host of the controller that did it
    problem: str = ""  # why it did not happen, of a migration
    detected_ns: int = 0  # the controller has seen the cause
    committed_ns: int = 0  # the generation is in the store
    fenced_ns: int = 0  # the controller has seen the proof, and has recorded it
    stopped_ns: int = 0  # of a migration: from then on the guest stood still, until it ran again
    started_ns: int = 0  # from the host's report
    running_ns: int = 0


AnyRecord = (
    HostRecord
    | HostLease
    | Switch
    | Drain
    | ConfirmedDeath
    | PoolRecord
    | DiskServer
    | ImageServer
    | Copies
    | VmSpec
    | CloudInit
    | Owner
    | Export
    | Report
    | Arrival
    | Departure
    | Move
)
Record = TypeVar(
    "Record",
    HostRecord,
    HostLease,
    Switch,
    Drain,
    ConfirmedDeath,
    PoolRecord,
    DiskServer,
    ImageServer,
    Copies,
    VmSpec,
    CloudInit,
    Owner,
    Export,
    Report,
    Arrival,
    Departure,
    Move,
)


def encode_record(record: AnyRecord) -> bytes:
    """As it is stored."""
    return msgspec.json.encode(record)


def decode_record(value: bytes, kind: type[Record]) -> Record:
    """What `encode_record` wrote. Raises `msgspec.MsgspecError` for anything else."""
    return msgspec.json.decode(value, type=kind)


def move_key(vm: str, generation: int) -> str:
    """Sorts in the order of the generations."""
    return f"{MOVES}{vm}/{generation:010d}"


def disk_name(vm: str, uuid: str) -> str:
    """Of a VM's disk: no later VM of the same name can have it."""
    return f"{vm}-{uuid[:8]}"


def export_name(vm: str, uuid: str, generation: int) -> str:
    """Of the way to it that only this generation knows."""
    return f"{disk_name(vm, uuid)}.g{generation}"


def copy_name(disk: str, epoch: int) -> str:
    """Of the way on which a disk's server writes the second copy."""
    return f"{disk}.c{epoch}"
