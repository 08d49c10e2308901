"""The options of a run, generated from its seed so that each seed tests a different mix of faults.

A rare fault needs runs in which it is frequent and not masked by other faults (swarm testing). Each seed therefore
omits most fault kinds and injects a few of them often. Sizes are drawn from the smallest workable values, so that
segments fill, windows close and snapshots are needed within seconds.

The options cover the cluster's size (1, 3 or 5 members), its timers and clock drift, and the limits of consensus, the
log, batches and snapshots. They also cover the delays and losses of the network and the disks, and the clients' load.
"""

import random
from enum import Enum

import msgspec

from plasmacloud.chainfire.mvcc.slices import SLICE_KEYS
from plasmacloud.chainfire.replica.batching import DEFAULT_LIMIT_S
from plasmacloud.chainfire.snapshots.transfer import TransferConfig
from plasmacloud.chainfire.tuning import Tuning
from plasmacloud.raft.state import Config as RaftConfig
from plasmacloud.rpc.peer.options import PeerOptions
from plasmacloud.sim.runtime.network import NetworkOptions
from plasmacloud.sim.runtime.process import DiskOptions


class FaultKind(Enum):
    """The kinds of fault that a schedule can inject."""

    KILL = "kill"  # a process is killed; its machine and page cache survive
    POWER = "power"  # a machine loses power
    POWER_ALL = "power-all"  # all machines lose power
    RESTART = "restart"  # a process shuts down gracefully and is restarted
    PAUSE = "pause"
    PARTITION = "partition"  # traffic between two sides is blocked
    ONE_WAY = "one-way"  # traffic is blocked in one direction
    SLOW_LINK = "slow-link"
    CUT = "cut"  # connections are reset; both sides notice
    SILENT_DROP = "silent-drop"  # connections are lost without a reset
    SLOW_DISK = "slow-disk"
    FULL_DISK = "full-disk"
    FULL_DISKS = "full-disks"  # the disks of all members are full
    FAILED_SYNC = "failed-sync"
    FAILED_READ = "failed-read"
    CORRUPT = "corrupt"  # a sector in the middle of the log, or a record, is silently corrupted
    MISDIRECT = "misdirect"  # a log sector overwrites another one
    CLOCK_JUMP = "clock-jump"  # a machine's wall clock jumps
    TRANSFER = "transfer"  # leadership is transferred to another member
    JOIN = "join"  # a member is added
    LEAVE = "leave"  # a member is removed
    WIPE = "wipe"  # a machine's disk is replaced by an empty one; the member is removed, and a new one joins
    AMNESIA = "amnesia"  # like WIPE, but the member is first restarted on the empty disk
    FALSE_START = "false-start"  # a crash or power loss during startup or a snapshot installation
    TORN_WRITE = "torn-write"  # power is lost in the middle of a write to the log
    AMBUSH = "ambush"  # power is lost right after a vote, or in the middle of a write
    ISOLATE_EACH_LEADER = "isolate-each-leader"  # each successive leader is isolated and given writes
    REPLACE = "replace"  # a new member takes the place of another, in one joint change
    PARTITION_AFTER_RECONFIG = "partition-after-reconfig"  # the network splits right after a membership change
    SET_BACK = "set-back"  # a disk is rolled back to an earlier copy; the member is removed, and a new one joins
    KILL_LEADER_AFTER_COMMIT = "kill-leader-after-commit"
    ALTER = "alter"  # a member's state appears to diverge from the others
    QUOTA = "quota"  # all members temporarily exceed their storage quota
    UPGRADE = "upgrade"  # members start on an older release and are upgraded or downgraded one by one

    @property
    def seed_key(self) -> str:
        """The key that seeds this kind's random generator. It never changes, so that seeds stay reproducible."""
        return _SEED_KEYS.get(self, self.value)


_SEED_KEYS = {
    FaultKind.KILL_LEADER_AFTER_COMMIT: "widow",
    FaultKind.PARTITION_AFTER_RECONFIG: "rift",
    FaultKind.ISOLATE_EACH_LEADER: "chase",
    FaultKind.TORN_WRITE: "tear",
    FaultKind.SILENT_DROP: "dark",
}


class WorkloadOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The client workload of a run.

    ``clients`` clients send requests for ``keys`` keys to random members, pause ``think_s`` on average between
    requests, and time out after ``patience_s``. ``weights`` holds the weight of each request type in
    `clients.workload.REQUESTS`; types without a weight are not sent. ``value_bytes`` is the maximum value size, and
    ``together`` is the number of keys written or deleted by one multi-key request. Compactions keep the last
    ``compact_behind`` revisions. ``holders`` is the number of additional clients that hold leases, and
    ``lockers`` the number of those that compete for a lock.
    """

    clients: int = 4
    keys: int = 4
    think_s: float = 0.3
    patience_s: float = 2.0
    weights: tuple[int, ...] = (30, 30, 8, 25, 6, 1)
    value_bytes: int = 64
    together: int = 10
    compact_behind: int = 50
    holders: int = 0
    lockers: int = 0


_COMPARE_S = 1.0

SMALL = Tuning(segment_bytes=64 << 10, window_bytes=64 << 10, keep_entries=200, max_entries=2000)
"""Small size limits that suit a one-minute run."""


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of one run, with times in seconds.

    ``mean_gap_s`` is the mean interval between faults of each kind. Kinds that are not listed do not occur.
    """

    seed: int
    members: int = 3
    fault_phase_s: float = 60.0
    calm_phase_s: float = 30.0
    election_timeout_s: float = 0.3
    heartbeat_interval_s: float = 0.05
    request_timeout_s: float = 5.0
    checkpoint_interval_s: float = 1.0
    clock_drift: float = 0.0  # maximum relative error of a machine's clock rate
    tuning: Tuning = SMALL
    network: NetworkOptions = NetworkOptions()
    disk: DiskOptions = DiskOptions()
    peers: PeerOptions = PeerOptions()
    workload: WorkloadOptions = WorkloadOptions()
    mean_gap_s: dict[FaultKind, float] = {}
    compare_s: float = 0.0  # interval between state hash comparisons; 0 disables them unless ALTER faults occur

    @property
    def check_s(self) -> float:
        """The value for `ServerConfig.corrupt_check_s`."""
        return self.compare_s or (_COMPARE_S if FaultKind.ALTER in self.mean_gap_s else 0.0)

    def describe(self) -> str:
        kinds = ", ".join(f"{kind.value} {gap:g}s" for kind, gap in self.mean_gap_s.items())
        return (
            f"{self.members} members, election {self.election_timeout_s:g} s, {self.workload.clients} clients, "
            f"{self.fault_phase_s:g} s of faults: {kinds or 'none'}"
        )


_USUAL_GAP_S: dict[FaultKind, float] = {
    FaultKind.KILL: 12.0,
    FaultKind.POWER: 15.0,
    FaultKind.POWER_ALL: 60.0,
    FaultKind.RESTART: 20.0,
    FaultKind.PAUSE: 12.0,
    FaultKind.PARTITION: 12.0,
    FaultKind.ONE_WAY: 15.0,
    FaultKind.SLOW_LINK: 15.0,
    FaultKind.CUT: 8.0,
    FaultKind.SILENT_DROP: 15.0,
    FaultKind.SLOW_DISK: 15.0,
    FaultKind.FULL_DISK: 30.0,
    FaultKind.FAILED_SYNC: 40.0,
    FaultKind.FAILED_READ: 40.0,
    FaultKind.CORRUPT: 25.0,
    FaultKind.MISDIRECT: 30.0,
    FaultKind.CLOCK_JUMP: 20.0,
    FaultKind.TRANSFER: 10.0,
    FaultKind.JOIN: 20.0,
    FaultKind.LEAVE: 25.0,
    FaultKind.WIPE: 40.0,
    FaultKind.AMNESIA: 40.0,
    FaultKind.FALSE_START: 15.0,
    FaultKind.TORN_WRITE: 12.0,
    FaultKind.AMBUSH: 6.0,
    FaultKind.ISOLATE_EACH_LEADER: 20.0,
    FaultKind.REPLACE: 20.0,
    FaultKind.PARTITION_AFTER_RECONFIG: 12.0,
    FaultKind.SET_BACK: 30.0,
    FaultKind.KILL_LEADER_AFTER_COMMIT: 10.0,
}


_FEW = 0.35  # fraction of seeds that use only a few fault kinds


def draw_options(seed: int) -> Options:
    rng = random.Random(f"options/{seed}")
    members = rng.choice((1, 3, 3, 3, 3, 5))
    election_s = rng.choice((0.15, 0.3, 0.3, 1.0))
    options = Options(
        seed=seed,
        members=members,
        election_timeout_s=election_s,
        heartbeat_interval_s=election_s / rng.choice((4, 6, 10)),
        request_timeout_s=rng.choice((2.0, 5.0)),
        checkpoint_interval_s=rng.choice((0.3, 1.0, 1.0, 5.0)),
        clock_drift=rng.choice((0.0, 0.0, 0.001, 0.02)),
        tuning=_draw_tuning(rng, random.Random(f"gathering/{seed}").choice((0.0, DEFAULT_LIMIT_S, 0.005, 0.05))),
        network=_draw_network(rng, election_s),
        disk=rng.choice((DiskOptions(), DiskOptions(), DiskOptions(least_s=0.001, mean_s=0.01))),
        peers=PeerOptions(dead_after_s=rng.choice((1.0, 2.0, 2.0))),
        workload=msgspec.structs.replace(
            _draw_workload(rng),
            holders=random.Random(f"holders/{seed}").choice((0, 0, 1, 3)),
            lockers=random.Random(f"lockers/{seed}").choice((0, 0, 0, 0, 0, 3)),
        ),
        mean_gap_s=_draw_gaps(rng) | _draw_later_kinds(seed),
        compare_s=random.Random(f"comparisons/{seed}").choice((0.0, 0.0, 0.3, _COMPARE_S)),
    )
    return _with_room(options)


def _with_room(options: Options) -> Options:
    """Raise the uncommitted-bytes limit, if necessary, so that several of the largest requests fit at once.

    A request larger than the limit is accepted only when nothing else is uncommitted, so a stream of small requests
    would starve it.
    """
    workload, raft = options.workload, options.tuning.raft
    if raft.max_uncommitted_bytes >= 4 * workload.value_bytes * workload.together:
        return options
    raft = msgspec.structs.replace(raft, max_uncommitted_bytes=RaftConfig(id=1).max_uncommitted_bytes)
    return msgspec.structs.replace(options, tuning=msgspec.structs.replace(options.tuning, raft=raft))


def _draw_tuning(rng: random.Random, gather_s: float) -> Tuning:
    keep = rng.choice((4, 20, 100, 1000))
    # Never minimize both: one entry per round trip is below the clients' request rate, so the queue would never drain.
    messages, append_bytes = rng.choice(((1, 1 << 20), (2, 512), (8, 1), (256, 1), (256, 1 << 20)))
    small = rng.random() < 0.5
    tuning = Tuning(
        raft=RaftConfig(
            id=1,
            hint_stagger_ticks=rng.choice((1, 2, 2)),
            max_inflight_messages=messages,
            max_inflight_bytes=rng.choice((1024, 16 << 20)),
            max_append_bytes=append_bytes,
            max_uncommitted_bytes=rng.choice((4096, 64 << 20)),
            max_apply_bytes=rng.choice((1, 1024, 4 << 20)),
        ),
        transfer=TransferConfig(
            chunk_bytes=rng.choice((512, 4096)),
            window_bytes=rng.choice((16 << 10, 64 << 10)),
            silence_s=rng.choice((3.0, 30.0)),
        ),
        segment_bytes=rng.choice((4096, 16 << 10, 64 << 10)),
        window_bytes=rng.choice((0, 1024, 1 << 20)),
        batch_bytes=rng.choice((256, 1 << 20)),
        entry_bytes=rng.choice((512, 4 << 20)),
        unsaved_bytes=rng.choice((1024, 64 << 20)),
        keep_entries=keep,
        max_entries=300 + keep * rng.choice((0, 10)),  # a snapshot must arrive within this many entries
        max_log_bytes=(64 << 10) if small else 512 << 20,
        gather_s=gather_s,
    )
    rng.choice((False, True))  # Without this draw, every recorded seed would get other options from here on.
    return msgspec.structs.replace(tuning, slice_keys=rng.choice((1, 5, SLICE_KEYS, SLICE_KEYS)))


def _draw_network(rng: random.Random, election_s: float) -> NetworkOptions:
    delay_s = rng.choice((0.0001, 0.0005, 0.002, election_s / 30))
    tcp = rng.random() < 0.5  # only faults that TCP can produce
    return NetworkOptions(
        delay_s=delay_s,
        jitter_s=delay_s * rng.choice((0.2, 1.0, 3.0)),
        grain_s=rng.choice((0.0, 0.0, 0.001)),
        stall=rng.choice((0.0, 0.0005, 0.005)),
        drop=0.0 if tcp else rng.choice((0.0, 0.002, 0.02)),
        duplicate=0.0 if tcp else rng.choice((0.0, 0.01, 0.05)),
        reorder=0.0 if tcp else rng.choice((0.0, 0.01, 0.1)),
    )


def _draw_workload(rng: random.Random) -> WorkloadOptions:
    return WorkloadOptions(
        clients=rng.choice((1, 3, 4, 6)),
        keys=rng.choice((1, 3, 6)),
        think_s=rng.choice((0.1, 0.3, 0.5, 1.0)),
        patience_s=rng.choice((2.0, 8.0)),  # shorter or longer than the member's request timeout
        weights=rng.choice(
            (
                (30, 30, 8, 25, 6, 1, 0, 0, 0, 0, 8, 4),
                (60, 10, 5, 20, 4, 1, 0, 0, 0, 0, 8, 4),
                (10, 60, 5, 20, 4, 1, 0, 0, 0, 0, 15, 10),
                (20, 15, 8, 15, 4, 4, 8, 6, 10, 12, 15, 10),
                (10, 10, 15, 10, 0, 8, 10, 10, 10, 20, 25, 15),
            )
        ),
        value_bytes=rng.choice((16, 64, 1500, 1500)),
        together=rng.choice((2, 10, 30)),
        compact_behind=rng.choice((5, 50)),
    )


def _draw_later_kinds(seed: int) -> dict[FaultKind, float]:
    """Draw the fault kinds that were added later, each from its own generator so that other draws do not change."""
    gaps = {
        FaultKind.UPGRADE: random.Random(f"upgrades/{seed}").choice((0.0, 0.0, 0.0, 3.0, 6.0)),
        FaultKind.ALTER: random.Random(f"alterations/{seed}").choice((0.0, 0.0, 0.0, 0.0, 0.0, 10.0)),
        FaultKind.QUOTA: random.Random(f"quotas/{seed}").choice((0.0, 0.0, 0.0, 0.0, 0.0, 15.0)),
        FaultKind.FULL_DISKS: random.Random(f"full disks/{seed}").choice((0.0, 0.0, 0.0, 0.0, 15.0)),
    }
    return {kind: gap_s for kind, gap_s in gaps.items() if gap_s}


def _draw_gaps(rng: random.Random) -> dict[FaultKind, float]:
    """Choose many infrequent fault kinds or a few frequent ones, since one fault can mask the effect of another."""
    gaps: dict[FaultKind, float] = {}
    few = rng.random() < _FEW
    chosen = {FaultKind.ISOLATE_EACH_LEADER, *rng.sample(list(_USUAL_GAP_S), rng.choice((1, 2, 3)))} if few else set()
    for kind, usual_s in _USUAL_GAP_S.items():
        if few and kind in chosen:
            gaps[kind] = usual_s * 0.35
        elif not few and rng.random() < 0.45:
            gaps[kind] = usual_s * rng.choice((0.4, 1.0, 2.0))
    return gaps
