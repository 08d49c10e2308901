"""The plan of one scenario on one target: all settings that are fixed before the run.

The plan is written before the first process starts and is read back for evaluation, so that a verdict depends only on
the evidence directory and never on current defaults.
"""

from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError

NETWORK: Final = "network"
"""Plan option that selects the network partition mechanism. If it is absent, the best available one is used."""
TARGET_FILE: Final = "target_file"
"""Plan option that holds the text of a user's target file."""
UNCUT: Final = "no_cuts"
"""Plan option that holds the reason why the target's network cannot be partitioned on this machine."""
UNTIMED: Final = "untimed"
"""Plan option that is present if the run does not judge speed."""
_STALL_ALLOWANCE_S: Final = 10.0


class Traits(msgspec.Struct, frozen=True):
    """Properties of a target that determine which checks apply to it.

    - ``term_lags``: Status reports the term of the last applied entry, not the term of the leader it names.
    - ``graceful_statuses``: the exit statuses (as returned by waitpid) that count as a clean stop on SIGTERM.
    - ``election_timeout_ms``: the configured election timeout, which is shown next to the results.
    - ``numbered``: responses carry revisions, and every node reports the leader and its term. Otherwise a node
      reports at most whether it is the leader, and checks that need revisions or terms are skipped.
    - ``separate_nodes``: each node can be read individually.
    - ``linearizable``: the target claims that its reads are linearizable.
    """

    term_lags: bool
    graceful_statuses: tuple[int, ...]
    election_timeout_ms: int
    numbered: bool = True
    separate_nodes: bool = True
    linearizable: bool = True


class ScenarioPlan(msgspec.Struct, frozen=True):
    """The settings of one scenario run. Times are in the unit that their name ends with.

    A ``reference`` run is for comparison only: its verdict is shown but does not affect the overall verdict.
    ``options`` holds settings specific to one scenario or suite.
    """

    target: str
    target_version: str
    traits: Traits
    scenario: str
    trials: int
    nodes: int
    clients: int
    rate_per_s: int
    seed: int
    thresholds: dict[str, float]
    op_timeout_ms: int = 250
    min_traffic: int = 50
    load_s: float = 5.0
    hold_s: float = 30.0
    storm_s: float = 30.0
    recovery_deadline_s: float = 30.0
    shortened: str = ""
    reference: bool = False
    options: dict[str, str] = msgspec.field(default_factory=dict)

    def __post_init__(self) -> None:
        assert self.trials > 0
        assert self.nodes > 0
        assert self.clients > 0
        assert self.rate_per_s > 0

    @property
    def resolution_ms(self) -> float:
        """The interval between write attempts across all clients, which limits the precision of outage times."""
        return 1000 / self.rate_per_s

    @property
    def untimed(self) -> bool:
        """Whether the run judges only safety and eventual recovery, so that observers may poll less often."""
        return UNTIMED in self.options

    def allowing_stalls(self, timeout_s: float) -> float:
        """Return a short timeout, which an untimed run extends so that it outlasts a stall of a busy machine."""
        return timeout_s + _STALL_ALLOWANCE_S if self.untimed else timeout_s

    def threshold(self, name: str) -> float:
        """Return a threshold of the scenario. A missing one means a bug in the scenario or damaged evidence."""
        try:
            return self.thresholds[name]
        except KeyError:
            raise ConfigError(f"the plan of {self.scenario} has no threshold {name}") from None


class Preset(msgspec.Struct, frozen=True):
    """A named set of defaults that determines how thorough a run is.

    ``trials`` maps scenario names to trial counts; other scenarios use their own defaults. ``scenarios`` run when the
    user names none (empty means all). ``suites`` run in addition, each on its own target. ``on_targets`` adds
    scenarios by target.
    """

    name: str
    trials: dict[str, int]
    hold_s: float
    load_s: float
    storm_s: float
    shortened: str
    scenarios: tuple[str, ...] = ()
    suites: tuple[str, ...] = ()
    on_targets: dict[str, tuple[str, ...]] = {}


BASIC = (
    "cluster-formation",
    "write-replicate-commit",
    "leader-only-write",
    "leader-kill",
    "leader-term",
    "follower-kill",
    "power-loss",
)
RESILIENT = (
    "quorum-loss",
    "pause",
    "partition",
    "restart-storm",
    "rolling-restart",
    "rolling-upgrade",
    "cluster-join",
    "quorum-recover",
    "membership-churn",
    "watch-recovery",
    "lease-expiry",
)
SUSTAINED_FAULTS = (
    "partition",
    "flapping",
    "delay",
    "loss",
    "rate",
    "wan",
    "disk-full",
    "slow-disk",
    "fsync-error",
    "torn-write",
    "clock-jump",
    "cpu-starved",
    "memory-pressure",
)
"""Scenarios with sustained network, disk and machine faults."""

FULL = Preset(
    "full",
    {},
    hold_s=30.0,
    load_s=10.0,
    storm_s=60.0,
    shortened="",
    suites=(
        "vm-power-cut",
        "vm-power-cut-all",
        "vm-migration-under-load",
        "vm-host-death",
        "vm-host-freeze",
        "vm-host-cut-off",
        "vm-host-isolated",
        "vm-storage-cut-off",
        "vm-qemu-kill",
        "vm-agent-kill",
        "vm-keeper-kill",
        "vm-keeper-freeze",
        "vm-live-migration",
        "vm-drain",
        "vm-migration-faults",
        "vm-store-lost",
        "vm-control-plane-restart",
        "vm-replica-failover",
        "vm-three-machines",
        "vm-storageless-migration",
        "vm-shared-directory",
        "vm-lifecycle",
        "vm-storage-lost",
        "vm-disk-error",
        "vm-disk-hang",
        "vm-disk-full",
        "vm-two-disks-fail",
        "vm-resync-interrupted",
        "vm-disk-unmounted",
        "vm-disk-trim",
        "vm-disk-placement",
        "vm-disk-storm",
        "service-restart",
        "cluster-shutdown",
        "disaster-recovery",
        "cluster-upgrade",
        "iam-failover",
        "prismnet-ovn-leader",
        "prismnet-partition",
        "prismnet-link",
        "prismnet-gateway",
        "prismnet-processes",
        "prismnet-store-lost",
        "prismnet-migration",
        "val13",
    ),
)

QUICK = Preset(
    "quick",
    {
        "leader-only-write": 2,
        "leader-kill": 5,
        "leader-term": 5,
        "follower-kill": 3,
        "node-kill": 5,
        "s3-node-failure": 2,
        "flaredb-node-failure": 2,
        "flaredb-pd-failover": 2,
        "flaredb-region-split": 2,
        "flaredb-cross-cluster": 2,
        "power-loss": 2,
        "quorum-loss": 2,
        "pause": 3,
        "partition": 7,
        "flapping": 2,
        "delay": 1,
        "loss": 1,
        "rate": 1,
        "wan": 1,
        "disk-full": 2,
        "slow-disk": 2,
        "fsync-error": 2,
        "torn-write": 2,
        "clock-jump": 2,
        "cpu-starved": 2,
        "memory-pressure": 2,
        "rolling-restart": 3,
        "rolling-upgrade": 5,
        "cluster-join": 1,
        "quorum-recover": 1,
        "membership-churn": 2,
        "watch-recovery": 3,
        "lease-expiry": 2,
        "vm-power-cut": 3,
        "vm-power-cut-all": 2,
        "vm-migration-under-load": 3,
        "vm-host-death": 3,
    },
    hold_s=5.0,
    load_s=2.0,
    storm_s=10.0,
    shortened="quick run: few trials, leadership held for 5 s instead of 30 s, a storm of 10 s instead of 60 s",
    suites=("vm-host-death", "val13"),
)

DEMO = Preset(
    "demo",
    {
        "leader-only-write": 2,
        "leader-kill": 6,
        "leader-term": 3,
        "follower-kill": 2,
        "power-loss": 2,
        "val13": 1,
        "vm-power-cut": 2,
        "vm-cable-replug": 1,
        "vm-power-cut-all": 2,
        "vm-migration-under-load": 3,
        "vm-host-death": 3,
    },
    hold_s=6.0,
    load_s=3.0,
    storm_s=5.0,
    shortened="demo run: few trials, leadership held for 6 s instead of 30 s",
    scenarios=BASIC,
    suites=("vm-power-cut", "vm-cable-replug", "val13"),
)

RESILIENCE = Preset(
    "resilience",
    {
        "quorum-loss": 4,
        "pause": 10,
        "partition": 7,
        "rolling-restart": 6,
        "rolling-upgrade": 5,
        "cluster-join": 1,
        "quorum-recover": 2,
        "membership-churn": 3,
        "watch-recovery": 6,
        "lease-expiry": 4,
    },
    hold_s=6.0,
    load_s=3.0,
    storm_s=20.0,
    shortened="resilience run: few trials, a storm of 20 s instead of 60 s",
    scenarios=RESILIENT,
)

FAULTS = Preset(
    "faults",
    {name: 7 if name == "partition" else 2 for name in SUSTAINED_FAULTS},
    hold_s=6.0,
    load_s=3.0,
    storm_s=20.0,
    shortened="only two trials of each fault",
    scenarios=SUSTAINED_FAULTS,
)

_DATA_FAULTS = ("power-loss", "partition", "disk-full", "fsync-error", "torn-write", "rolling-restart")
COMPLETE = Preset(
    "complete",
    {
        **dict.fromkeys(FULL.suites, 3),
        **QUICK.trials,
        **dict.fromkeys(("vm-disk-full", "vm-disk-unmounted", "vm-disk-trim", "vm-store-lost"), 2),
        **dict.fromkeys(("vm-disk-placement", "vm-live-restore", "vm-storage-lost", "val13"), 1),
        **dict.fromkeys(("cluster-shutdown", "disaster-recovery", "cluster-upgrade"), 1),
        # These inject a different fault in each trial.
        **dict.fromkeys(("vm-disk-error", "vm-disk-hang", "vm-power-cut-all"), 4),
        **dict.fromkeys(("service-restart", "prismnet-ovn-leader", "prismnet-partition"), 6),
        "vm-undo": 3,
        "vm-migration-faults": 14,
        "vm-lifecycle": 12,
        "iam-failover": 11,
        **dict.fromkeys(("prismnet-processes", "prismnet-migration"), 10),
        "leader-kill": 20,
        "vm-power-cut": 10,
        "vm-switch-reboot": 5,
        "vm-migration-under-load": 5,
    },
    hold_s=6.0,
    load_s=3.0,
    storm_s=20.0,
    shortened="complete run: every component, with few trials of each fault",
    suites=FULL.suites,
    on_targets={
        "lightningstor": (
            *("s3-node-failure", "s3-sigv4", "s3-metadata-loss", "s3-store-restore", "s3-missing-mount"),
            *_DATA_FAULTS,
        ),
        "flaredb": (
            *("flaredb-node-failure", "flaredb-pd-failover", "flaredb-region-split", "flaredb-cross-cluster"),
            *_DATA_FAULTS,
        ),
    },
)
"""The run from which the manual's table of measured failures is generated."""

BUDGETED = Preset(
    "budgeted",
    {},
    hold_s=5.0,
    load_s=3.0,
    storm_s=10.0,
    shortened="leadership held for 5 s instead of 30 s, a storm of 10 s instead of 60 s",
)
"""The preset for runs with a time budget: fixed waits are shortened to leave more time for trials."""

PRESETS = {preset.name: preset for preset in (FULL, QUICK, DEMO, RESILIENCE, FAULTS, COMPLETE)}
