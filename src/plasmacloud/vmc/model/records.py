"""The records that PlasmaVMC keeps in the store. Each prefix holds one kind of record, and each kind has one writer.

::

    /plasmacloud/vmc/v1/hosts/HOST      `HostRecord`   the host's agent; remains while the host is down
    /plasmacloud/vmc/v1/alive/HOST      `HostLease`    the host's keeper, on its lease: the host is alive
    /plasmacloud/vmc/v1/switches/HOST   `Switch`       the host's agent: its tunnel endpoint
    /plasmacloud/vmc/v1/drains/HOST     `Drain`        users: the host is drained
    /plasmacloud/vmc/v1/deaths/HOST     `ConfirmedDeath`  users: the host is dead; cleared by its next lease
    /plasmacloud/vmc/v1/pools/POOL      `PoolRecord`   the pool's server that creates disks, on its lease
    /plasmacloud/vmc/v1/servers/POOL/S  `DiskServer`   each storage server of the pool, on its lease
    /plasmacloud/vmc/v1/image-servers/POOL/ADDRESS  `ImageServer`  each server that accepts images, on its lease
    /plasmacloud/vmc/v1/vms/VM          `VmSpec`       users: the desired state
    /plasmacloud/vmc/v1/owners/VM       `Owner`        the controller: which host may run the VM, in which generation
    /plasmacloud/vmc/v1/copies/DISK     `Copies`       the pool's servers: the disk's primary and secondary replica
    /plasmacloud/vmc/v1/exports/VM      `Export`       the disk's primary: its open NBD export; the fence proof
    /plasmacloud/vmc/v1/reports/VM      `Report`       the agent of the VM's host: the observed state
    /plasmacloud/vmc/v1/arrivals/VM     `MigrationTarget`      the agent of a migration's target host
    /plasmacloud/vmc/v1/departures/VM   `Departure`    the agent of a migration's source host
    /plasmacloud/vmc/v1/freezes/VM      `Freeze`       snapshots and backups, on a lease: freeze the file systems
    /plasmacloud/vmc/v1/moves/VM/GEN    `Move`         the controller: why a generation began, and the time of each step
    /plasmacloud/vmc/seeds/v1/VM        `CloudInit`    users, with a new VM; read only by a host that starts it

With one writer per kind, no locks are needed, and a late write can only concern a generation that has ended. Values are
JSON, so that any client of the store can read them. Readers ignore unknown fields.

Two instances of a VM can never both write to its disk, because:

1. A generation belongs permanently to one host and one incarnation of its keeper. The controller raises the generation
   on each change of host, on each new start, and when it takes a VM from an unresponsive host.
2. The storage server exports the disk only to the owner's generation, and only after it has closed the exports of all
   lower generations. It then records this in `Export`. It never exports the disk to a lower generation again.
3. The controller sets `Phase.STARTING` only once the `Export` of that generation exists.
4. A host starts a VM at most once per generation, only in `Phase.STARTING`, and only if it owns the generation. It
   kills any instance whose generation or ``uuid`` differs from the owner record.

Live migration obeys the same four rules: the target host prepares a guest of the next generation, which has no access
to the disk, and fills it with the memory of the running guest. In addition:

5. The source guest is paused once its memory has been copied completely, which `Departure.complete` reports. It resumes
   only if the controller has aborted the migration, and the target guest runs only if the next generation is in the
   store. A single transaction decides between the two. An aborted migration's generation number is never reused.

Timestamps are the writer's wall-clock nanoseconds. They are for display only, and never used for decisions.
"""

from enum import Enum
from typing import Annotated, Literal, TypeVar

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.release_levels import encode_registration
from plasmacloud.identity.projects import project_of
from plasmacloud.vmc.model.board import Size
from plasmacloud.vmc.model.devices import CD_PREFIX, Devices, GuestStatus, Plugged
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, Export, PoolRecord, disk_name

PREFIX = store_keys.VM_STATE
"""The prefix includes the format version. A record that older readers would misread needs a new version."""
HOSTS = store_keys.HOSTS
ALIVE = store_keys.LIVE_HOSTS
SWITCHES = PREFIX + "switches/"
DRAINS = PREFIX + "drains/"
DEATHS = PREFIX + "deaths/"
POOLS = PREFIX + "pools/"
SERVERS = store_keys.LIVE_STORAGE
IMAGE_SERVERS = PREFIX + "image-servers/"
COPIES = store_keys.REPLICAS
VMS = store_keys.VMS
OWNERS = store_keys.OWNERS
EXPORTS = PREFIX + "exports/"
REPORTS = PREFIX + "reports/"
ARRIVALS = PREFIX + "arrivals/"
DEPARTURES = PREFIX + "departures/"
FREEZES = PREFIX + "freezes/"
MOVES = PREFIX + "moves/"
SEEDS = store_keys.VMC + "seeds/v1/"
"""This is outside `PREFIX`, because every host mirrors that prefix."""

CONTROLLER_ELECTION = "vmc-controller"

POWER_CUT = "ended by the host"
"""The `Report.status`, and then the `Owner.reason`, of a guest that its host has powered off without a shutdown.

This is a stored code that no user sees, and not a message: `vm_state.describe_reason` has the wording.
"""

GUEST_SHUTDOWN = "powered off"
"""The same code for a guest that has shut down."""

HOST_STOPPED = "ended because its host is stopping"
"""The `Report.status` of a guest that its stopping host has powered down before the controller asked for that."""

NOT_CONVERGING = "the guest changes its memory faster than it can be sent"
"""The beginning of the `Departure.problem` of a migration that would never have ended. Release 0.7.0 compares it."""

UPGRADE = "plasma upgrade"
"""The `Drain.reason` by which upgrades of every release recognize their own drains. It is a code, not a message."""

DISK_STALL, QEMU_STALL = "disk", "qemu"
"""The values of `Report.stall`: disk requests get no reply, or QEMU's monitor does not respond."""

NO_IMAGE = "none:"
"""The `Volume.origin` of a restored volume that began blank."""

BOOT_CHECK_PREFIX = "boot-check-"
"""The name prefix of the temporary VMs in which backups are booted."""

MAX_FULL_NAME = 60
"""The sockets of a guest contain its full name, and their paths are limited to 107 bytes."""

DEFAULT_MEMORY_MIB = 64
DEFAULT_STOP_TIMEOUT_S = 300.0
"""The default time to shut down. A database needs minutes to write its buffers."""
MAX_SHUTDOWN_TIMEOUT_S = 24 * 3600.0

MAX_PRIORITY = 100
"""VM priorities range from ``-MAX_PRIORITY`` to ``MAX_PRIORITY``."""


Network = Literal["none", "user"]


class Phase(Enum):
    """A VM's lifecycle phase. The controller advances it according to the table in `lifecycle`."""

    STOPPED = "stopped"  # not assigned to a host; nothing runs
    WAITING = "waiting"  # should run, but no host can take it now
    FENCING = "fencing"  # a host is chosen; older generations are being fenced from the disk
    STARTING = "starting"  # the fence proof is recorded, so the host may start it
    RUNNING = "running"  # reported running; a partitioned host keeps it until another can take it
    MIGRATING = "migrating"  # running, and being copied to another host
    STOPPING = "stopping"  # the host has been told to stop it
    FAILED = "failed"  # crashed too often; `plasma vm start` tries again


HAS_GUEST = frozenset({Phase.STARTING, Phase.RUNNING, Phase.MIGRATING, Phase.STOPPING})
"""The phases in which the VM's host may have a process for it, and so a console."""


class RunState(Enum):
    """The state of a VM's process, as its host reports it."""

    RUNNING = "running"
    PAUSED = "paused"  # by its user, for a move of its primary replica, or while the host has no lease
    BLOCKED = "io-error"  # the disk is unreachable, so the guest is stalled
    ENDED = "ended"  # the process has exited; see `Report.status`


class HostSetup(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a host's configuration that `plasma doctor` judges."""

    physical_mib: int
    swap_mib: int = 0
    is_swapping: bool = False
    lease_s: int  # its own setting, which the cluster's overrides
    stop_timeout_s: float
    link_outages_s: dict[str, float | None] = {}  # by cause: how long a link failure lasts; None if indefinitely


class HostLinks(msgspec.Struct, frozen=True):
    """The NICs over which a host can keep its lease now, and its addresses on them. A bond is one NIC."""

    nics: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    segment: str = ""  # Hosts that hear each other's beacons on two links have the same value.

    @property
    def are_redundant(self) -> bool:
        return len(self.nics) > 1


class HostRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A host and its capabilities."""

    name: str
    incarnation: str
    """A random ID for each run of the keeper. The VMs of an earlier incarnation are dead."""
    boot_id: str
    accelerator: str  # "kvm" or "tcg", verified by booting a guest
    kvm_unusable: bool = False  # it emulates although its operator has not chosen that
    cpu: str = ""  # CPU model; live migration requires equal models
    qemu: str  # version
    cpus: int
    memory_mib: int
    console: str = ""  # advertised host:port of the agent's console server
    tunnels: bool = False  # whether its VMs can join networks that span hosts
    bridges: tuple[str, ...] = ()  # bridges that VMs can attach to
    plain_bridges: tuple[str, ...] = ()  # the bridges that do not filter VLANs
    reaches: dict[str, bool] = {}  # by storage server address: whether this host can reach it
    ovn: bool = False  # whether its VMs can attach to OVN networks
    tls: bool = False  # whether its console server and incoming migrations use TLS
    certificate: bool = False  # whether it has a certificate for servers that require TLS
    guest_ca: str = ""  # the PEM certificate of the CA with which it certifies its guests; see `guest_certificates`
    hardware: int = 1  # the newest hardware version that it can provide; see `hardware`
    features: tuple[str, ...] = ()  # see `Devices.features`
    cpu_models: tuple[str, ...] = ()  # the named CPU models that it can provide
    cpu_flags: tuple[str, ...] = ()  # the flags that it can add to a model
    cpu_implied_flags: tuple[str, ...] = ()  # those of them that its first model includes
    cpu_vendor: str = ""
    vm_overhead_mib: int = 0  # what each VM takes from ``memory_mib`` in addition to its own memory
    devices: dict[str, int] = {}  # by name: how many usable `host_devices` it has
    storage_devices: tuple[str, ...] = ()  # the names of those that are drives or storage controllers
    setup: HostSetup | None = None
    links: HostLinks = HostLinks()
    stopping: bool = False  # this incarnation has been told to stop, and may have stopped; see `controller.host_stops`
    started_ns: int = 0


class GapKind(Enum):
    """Why a host had no lease."""

    STORE = "store"  # its keeper could not renew it
    CRASH = "crash"  # its keeper ended abruptly, as in a power cut
    STOP = "stop"  # its keeper was stopped


class LeaseGap(msgspec.Struct, frozen=True):
    """The time from a host's last sign of life to its next lease. ``took_ns`` is None if its clock has gone back."""

    kind: GapKind
    took_ns: int | None


class HostLease(msgspec.Struct, frozen=True, kw_only=True):
    """A marker that exists while the host's keeper holds its lease."""

    incarnation: str
    since_ns: int = 0
    gap: LeaseGap | None = None  # what preceded this lease; see `interruptions`


class Switch(msgspec.Struct, frozen=True, kw_only=True):
    """The tunnel endpoint of a host's switch. The record may outlive the switch and its host."""

    incarnation: str
    address: str  # host:port
    tls: bool = False  # whether it requires TLS


class Drain(msgspec.Struct, frozen=True, kw_only=True):
    """While this record exists, the host gets no new VMs and its VMs are moved elsewhere."""

    reason: str = ""
    disks: bool = False  # whether the disks that it serves are moved too
    since_ns: int = 0

    @property
    def is_for_upgrade(self) -> bool:
        return self.reason == UPGRADE


class ConfirmedDeath(msgspec.Struct, frozen=True, kw_only=True):
    """An operator's confirmation that the host is dead. See `vmc.service.confirm_dead`."""

    operator: str
    reason: str
    since_ns: int = 0


class ImageServer(msgspec.Struct, frozen=True, kw_only=True):
    """The endpoint at which a storage server accepts images. See `vmc.storage.shared.images.protocol`."""

    pool: str
    address: str
    tls: bool = False  # whether it uses TLS
    server: str = ""  # `DiskServer.name`
    shared: bool = False  # whether all servers of the pool use the same stored images, so that any one speaks for all


class Volume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume of a VM other than its root disk. All volumes of a VM are replicated and fail over together."""

    name: str  # lower-case letters, digits and hyphens
    size_bytes: int = 0  # 0: as large as the image; it can grow, but never shrink
    image: str = ""  # the image that it is created from; empty for a blank volume
    deleted: bool = False  # only this removes the data; a volume that is merely missing from the spec is kept
    drive_class: str = ""  # the class of the drives that should hold it; empty for any
    origin: str = ""  # for a restored volume or a copied CD: the original's image, or `NO_IMAGE`

    @property
    def declared_image(self) -> str:
        """The image that the user has named. After a restore, ``image`` is the source of the data instead."""
        return "" if self.origin == NO_IMAGE else self.origin or self.image

    def copied_from(self, image: str, size_bytes: int) -> "Volume":
        """Return this volume for a cloned or restored VM, whose data comes from ``image``."""
        origin = (self.origin or self.image) if self.name.startswith(CD_PREFIX) else ""
        return Volume(name=self.name, size_bytes=size_bytes, image=image, drive_class=self.drive_class, origin=origin)


class LoginChanges(msgspec.Struct, frozen=True, kw_only=True):
    """The changes to a guest's keys and password since its VM was created. See `login_script`."""

    serial: int = 0  # the `next_serial` of the latest change
    password_serial: int = 0  # the same for the password alone
    removed_keys: tuple[str, ...] = ()  # their fingerprints, oldest first


class ResetRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to reset one QEMU process, so that it cannot affect a restarted, cloned or restored guest."""

    started_ns: int  # identifies the process, as in its `Report`
    serial: int  # see `next_serial`


def next_serial(previous: int, now_ns: int) -> int:
    """Return a higher serial number. It follows the clock, so that a restored store does not repeat a number."""
    return max(previous + 1, now_ns // 10**6)


class VmSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The desired state of a VM. ``uuid`` is unique even if a name is reused."""

    name: str
    uuid: str
    image: str
    cpus: Annotated[int, msgspec.Meta(ge=1)] = 1
    memory_mib: Annotated[int, msgspec.Meta(ge=1)] = DEFAULT_MEMORY_MIB
    disk_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0  # 0: as large as the image
    pool: str = "default"
    replicas: Annotated[int, msgspec.Meta(ge=0)] = 0
    """How many replicas its volumes have. 0 selects the pool's setting."""
    disk_class: str = ""
    """The `Volume.drive_class` of the root disk."""
    volumes: tuple[Volume, ...] = ()
    running: bool = True
    """Whether it should run."""
    deleted: bool = False
    """If set, it is purged: the controller stops it, the pool removes its disk, and then the records are deleted."""
    force: bool = False
    """With ``running=False``: power off instead of asking the guest to shut down."""
    shutdown_timeout_s: float = 0.0
    """The time that the latest stop or restart request gives the guest. It can only extend the usual timeout."""
    power_off_late: bool = False
    """Whether that request cuts the power of a guest that takes longer, as EC2 does. See `shutdowns`."""
    repeated_stops: int = 0
    """Incremented by a stop or restart request during a shutdown, which gives the guest its time again."""
    stop_timeout_s: float = 0.0
    """The time that the guest gets whenever it is asked to shut down. 0 selects the default."""
    freeze: bool = True
    """Whether backups and snapshots freeze the guest's file systems."""
    freeze_timeout_s: float = 0.0
    """The longest freeze, including the time that the guest takes to freeze. 0 selects the default."""
    require_live_migration: bool = False
    """Whether a drain leaves the VM on its host rather than restart it."""
    paused: bool = False
    """Whether the running VM's CPUs should be paused."""
    starts: int = 0
    """Incremented by `plasma vm start`, which starts a VM that has failed or powered itself off."""
    restarts: int = 0
    """Incremented by `plasma vm restart`, which makes a running VM shut down and start again."""
    reset: ResetRequest | None = None
    migrations: int = 0
    """Incremented by `plasma vm migrate`, which makes a running VM migrate."""
    migrate_to: str = ""
    """The target of the latest migration request. Empty means any host."""
    unthrottled_migration: int = 0
    """If it equals ``migrations``, that request is given up rather than slow the guest down."""
    balance: bool = True
    """Whether the VM may be migrated merely to even out the load."""
    local_disk: bool = False
    """Whether the disk follows the VM to hosts that run a server of its pool."""
    near_disk: bool = False
    """Whether placement prefers the hosts that have its disk. It is set for VMs launched since release 0.4.0."""
    priority: Annotated[int, msgspec.Meta(ge=-MAX_PRIORITY, le=MAX_PRIORITY)] = 0
    """VMs with a higher priority are placed and started first."""
    after: tuple[str, ...] = ()
    """VMs that are started before this one when they also need starting."""
    spread: str = ""
    """The anti-affinity group. VMs of one group run on different hosts if capacity allows."""
    hosts: tuple[str, ...] = ()
    """The only hosts that may run it; see `host_selectors`. Empty means all."""
    prefer_hosts: tuple[str, ...] = ()
    """The hosts that it runs on if they can take it."""
    network: Network = "none"
    """``user`` selects QEMU's user-mode networking: outbound only, through the host."""
    segment: str = ""
    """A VM network or ``bridge:NAME``, in which case ``network`` is ``none``. See `network_names`."""
    screen: bool = False
    """Whether the VM has a VNC display and a pointer. It then has a display adapter in every hardware version."""
    hardware: int = 1
    """The hardware version that it gets at its next start. See `hardware`."""
    cloud_init: str = ""
    """The `cloud_init.digest` of the VM's `CloudInit` record, or empty if it has none."""
    instance_id: str = ""
    """The instance ID for cloud-init, which repeats its first-boot steps for a new one. Empty means ``uuid``."""
    seed_edits: int = 0
    """Incremented by each change of its `CloudInit` that a running guest cannot get."""
    login: LoginChanges | None = None
    vendor_data: bool = False
    """Whether cloud-init also gets the hook of `vendor_data`. VMs that earlier releases created do not."""
    ip: tuple[str, ...] = ()
    """Static addresses with their prefix lengths. For this and the next three fields, see `guest_network`."""
    gateway: tuple[str, ...] = ()
    dns: tuple[str, ...] = ()
    dns_search: tuple[str, ...] = ()
    managed_network: bool = False
    """Whether cloud-init rewrites the network configuration at every boot. It does once those fields have been used."""
    dhcp_by_mac: bool = False
    """Whether the VM is a copy, whose DHCP client must not identify itself by the machine ID."""
    cpu_model: str = ""
    """The CPU model that it gets at its next start. Empty or ``host`` passes the host's CPU through."""
    default_cpu_model: str | None = None
    """``cpu_model`` is only a preference while it equals this. Releases before 0.6.0 did not record who chose it."""
    devices: Devices = Devices()
    health_check: str = ""
    """``agent``, ``tcp:PORT`` or ``tcp:ADDRESS:PORT``. A guest that stops passing it is reset."""
    tags: tuple[str, ...] = ()
    notes: str = ""
    deletion_protection: bool = False
    rollback: str = ""
    """``NUMBER:SNAPSHOT-ID``. Whenever it changes, the pool restores that snapshot before the next start.

    A `live_restores.LiveRestore` may take the place of the ID.
    """
    last_rollback: str = ""
    """The latest ``rollback`` or promotion of a standby. It is never cleared, and the generation ID depends on it."""
    restore_bytes: tuple[tuple[str, int], ...] = ()
    """The latest live restore was promised this space for each volume and replica. It lapses as the data arrives."""
    original_name: str = ""
    """If the VM has been renamed or moved to another pool: the name under which its disk was created."""
    origin: str = ""
    """For a clone or a restored VM: the image of the original. ``image`` then names the copied data."""
    former_pools: tuple[str, ...] = ()
    """The pools that it has been moved from. A description that names one of them still matches."""
    staging: str = ""
    """If set, it only holds a copy for the VM with the same UUID, which is moving. See `vmc.service.moving.plan`."""
    site: SiteLink | None = None
    """If the VM is replicated between two sites: its role at this one."""
    former_site: SiteLink | None = None
    """If it is no longer replicated: its last link, whose promotions a later pairing must not forget."""
    created_ns: int = 0

    @property
    def site_link(self) -> SiteLink | None:
        return self.site or self.former_site

    def with_site_link(self, link: SiteLink | None) -> "VmSpec":
        is_former = link is not None and link.role is Role.DETACHED
        return msgspec.structs.replace(self, site=None if is_former else link, former_site=link if is_former else None)

    @property
    def is_temporary(self) -> bool:
        """Whether the platform has created it for a rehearsal, a boot check or a move."""
        is_rehearsal = self.site is not None and self.site.role is Role.REHEARSAL
        return is_rehearsal or self.name.startswith(BOOT_CHECK_PREFIX) or bool(self.staging)

    @property
    def size(self) -> Size:
        return Size(self.cpus, self.memory_mib)

    @property
    def host_devices(self) -> tuple[str, ...]:
        """The devices that it gets at its next start. A temporary copy gets none, because they are not isolated."""
        return () if not self.devices.host_devices or self.is_temporary else self.devices.host_devices

    @property
    def declared_image(self) -> str:
        """The image that the user has named, which every interface reports."""
        return self.origin or self.image

    def in_pool(self, pool: str) -> "VmSpec":
        """Return the spec after a move or a restore into a pool."""
        former_pools = tuple(sorted({*self.former_pools, self.pool} - {pool}))
        return msgspec.structs.replace(self, pool=pool, former_pools=former_pools)

    @property
    def drive_classes(self) -> dict[str, str]:
        """The class of each volume that asks for one, by the volume's name in the pool."""
        classes = {"": self.disk_class, **{it.name: it.drive_class for it in self.volumes if not it.deleted}}
        return {name: drive_class for name, drive_class in classes.items() if drive_class}

    @property
    def disk(self) -> str:
        """The name of the VM's disk."""
        return disk_name(self.original_name or self.name, self.uuid)

    @property
    def project(self) -> str:
        """The project that owns the VM, its volumes and its snapshots."""
        return project_of(self.name)

    def guest_timeout_s(self, host_timeout_s: float = 0.0) -> float:
        """Return the time that the guest gets to shut down, unless a request extends it."""
        return self.stop_timeout_s or max(host_timeout_s, self.devices.default_shutdown_s)

    @property
    def static_address(self) -> str:
        """The first static IPv4 address without its prefix length, or an empty string."""
        return next((address.partition("/")[0] for address in self.ip if ":" not in address), "")

    @property
    def spread_group(self) -> str:
        """The anti-affinity group under a name that no other project can choose, or an empty string."""
        suffix = self.name[self.name.find("@") :] if "@" in self.name else ""
        return self.spread and self.spread.replace("@", "%40") + suffix


class CloudInit(msgspec.Struct, frozen=True, kw_only=True):
    """Files for cloud-init. See `cloud_init`."""

    user_data: str
    meta_data: str = ""
    network_config: str = ""
    ssh_keys: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """Public keys for the image's default user."""
    user: str | msgspec.UnsetType = msgspec.UNSET
    """Another name for the default user."""
    password_hash: str | msgspec.UnsetType = msgspec.UNSET
    """The default user's password, as a SHA-crypt or bcrypt hash."""


class Freeze(msgspec.Struct, frozen=True, kw_only=True):
    """While this record exists, the VM's host keeps the guest's file systems frozen. See `vmc.service.freeze`."""

    uuid: str
    id: str
    timeout_s: float = 0.0

    @property
    def begins_within_s(self) -> float:
        return self.timeout_s or 20.0

    @property
    def ends_within_s(self) -> float:
        return self.timeout_s or 60.0


class Owner(msgspec.Struct, frozen=True, kw_only=True):
    """The host that may run a VM. Each change of host, and each new start, raises the generation."""

    uuid: str
    generation: int
    phase: Phase
    host: str = ""
    incarnation: str = ""  # of the host's keeper
    reason: str = ""  # human-readable reason for this phase
    cause: str = ""  # the `lifecycle.Cause` of this generation or, while waiting, of the next
    starts: int = 0  # the `VmSpec.starts` that this generation has handled
    restarts: int = 0  # the same for `VmSpec.restarts`
    cpus: int = 0  # what this generation was started with or may grow to; 0: as in `VmSpec`
    memory_mib: int = 0
    denied_size: Size | None = None  # the spec's size, if the host lacks the capacity to grow to it
    host_devices: tuple[str, ...] = ()
    bound_to: str = ""  # the host whose storage device it has used since it was last stopped; no fence covers that
    network: Network | None = None  # None: as in `VmSpec`, and so is `segment`
    segment: str = ""
    screen: bool | None = None  # None: as in `VmSpec`
    cpu_model: str | None = None  # None: as in `VmSpec`
    failures: int = 0  # consecutive failed starts and early crashes
    failed_hosts: tuple[str, ...] = ()  # the hosts of those failed starts, which placement avoids
    next_host: str = ""  # the target of a move, which reserves capacity for the VM
    next_incarnation: str = ""  # during a migration: the incarnation of the target's keeper
    next_generation: int = 0  # the highest generation number reserved by a migration
    unthrottled_generation: int = 0  # the ``next_generation`` of a migration that must not slow the guest down
    migrations: int = 0  # the last `VmSpec.migrations` that was handled
    stayed: str = ""  # why the last migration did not happen
    drain_attempts: int = 0  # how often a drain has tried to live-migrate this generation
    drain_targets: tuple[str, ...] = ()  # the targets of those attempts
    evacuation_targets: tuple[str, ...] = ()  # the targets of the attempts to migrate off an unhealthy host
    requested_targets: tuple[str, ...] = ()  # those of the attempts for a user's request that names no target
    after_power_cut: bool = False  # this generation is a planned restart of a guest that did not shut down
    failed_shutdowns: int = 0  # how often the guest has outlasted a shutdown, and returned to the phase `RUNNING`
    failed_restart: int = 0  # the last `VmSpec.restarts` that has failed in this way
    outlasted_drain: bool = False  # the current drain has failed in this way, and does not try again
    returns_to: str = ""  # the host whose stop has displaced the VM
    repair_attempts: int = 0  # how often a return or a repair has tried to migrate this generation


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """A host's report on the generation of a VM that it was told to run."""

    uuid: str
    generation: int
    host: str
    state: RunState
    pid: int = 0
    started_ns: int = 0  # QEMU was started
    running_ns: int = 0  # the guest's first instruction was about to run
    status: str = ""  # after it exits: "powered off", "exit 1: MESSAGE" or "signal 9"
    clean: bool = False  # it exited because the guest powered off or the host was told to stop it
    hardware: int = 1  # the hardware version that the guest runs with, which may differ from `VmSpec.hardware`
    plugged: Plugged | None = None
    guest: GuestStatus = GuestStatus()
    qemu: str = ""  # the version of its process, which an upgrade of the package does not change; empty if unknown
    multifd: bool = False  # whether its process can migrate over several connections
    stall: str = ""  # `DISK_STALL` or `QEMU_STALL` if the guest makes no progress although nothing has paused it
    missed_shutdown: int = 0  # the `shutdowns.attempt_number` whose time is over


class MigrationTarget(msgspec.Struct, frozen=True, kw_only=True):
    """A migration target's readiness, or its problem. ``generation`` is `Owner.next_generation`."""

    uuid: str
    generation: int
    host: str
    address: str = ""  # host:port where QEMU waits for the guest's memory
    tls: bool = False  # whether it requires TLS
    guest_ca: str = ""  # the CA of this QEMU's certificate
    hardware: int = 1  # the hardware version that this QEMU was started with
    plugged: Plugged | None = None  # and its devices
    channels: int = 0  # the multifd connections that this QEMU expects; 0 for a single stream
    problem: str = ""


class Departure(msgspec.Struct, frozen=True, kw_only=True):
    """A migration source's progress. ``generation`` is `Owner.next_generation`."""

    uuid: str
    generation: int
    host: str
    address: str = ""  # `MigrationTarget.address`, whose record the next target overwrites
    copied_bytes: int = 0
    left_bytes: int = 0
    throttle_percent: int = 0  # how much auto-converge slows the guest
    elapsed_ms: int = 0
    concurrency: float = 1.0  # how many migrations the host was sending meanwhile, on average
    complete: bool = False  # all memory is copied, and the source guest is paused
    stopped_ns: int = 0  # when the source guest was paused
    problem: str = ""  # why the copy failed; the guest keeps running on the source
    not_converging: bool | None = None  # whether the copy would never have ended; release 0.7.0 does not say

    @property
    def would_never_end(self) -> bool:
        return self.problem.startswith(NOT_CONVERGING) if self.not_converging is None else self.not_converging


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """Why and when a generation began. The timestamps of steps that have not happened are 0."""

    uuid: str
    generation: int
    cause: str  # a `Cause` of `lifecycle`, such as "host lost"
    from_host: str = ""
    to_host: str = ""
    why: str = ""  # placement's explanation for `to_host`
    cpu_fallback: str = ""  # how the guest's processor differs from the preferred model
    confirmed: str = ""  # who confirmed the previous host dead, and their reason
    proof: str = ""  # "export": `closed` lists closed NBD exports; "blocklist": a generation and its Ceph clients
    closed: tuple[str, ...] = ()
    controller: str = ""  # the host of the controller that made the move
    problem: str = ""  # why a migration was aborted
    detected_ns: int = 0  # the controller saw the cause
    committed_ns: int = 0  # the generation was committed to the store
    fenced_ns: int = 0  # the controller saw and recorded the fence proof
    stopped_ns: int = 0  # in a migration: the start of the guest's downtime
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
    | Freeze
    | Owner
    | Export
    | Report
    | MigrationTarget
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
    Freeze,
    Owner,
    Export,
    Report,
    MigrationTarget,
    Departure,
    Move,
)


def encode_record(record: AnyRecord) -> bytes:
    return encode_registration(record) if isinstance(record, HostRecord | DiskServer) else msgspec.json.encode(record)


def decode_record(value: bytes, kind: type[Record]) -> Record:
    """Decode a record of the given type. Raises `msgspec.MsgspecError` if it is invalid."""
    return msgspec.json.decode(value, type=kind)


def move_key(vm: str, generation: int) -> str:
    """Return the key of a move. Keys sort by generation."""
    return f"{MOVES}{vm}/{generation:010d}"


def export_name(vm: str, uuid: str, generation: int) -> str:
    return f"{disk_name(vm, uuid)}.g{generation}"


def copy_name(disk: str, epoch: int) -> str:
    """Return the name of the NBD export through which the primary writes to the secondary replica."""
    return f"{disk}.c{epoch}"
