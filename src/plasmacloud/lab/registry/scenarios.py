"""The registry of scenarios, in run order. To add a scenario, write its module and list it here."""

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.plan import UNCUT, ScenarioPlan
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.disk_faults import DiskFullScenario, SlowDiskScenario, SyncError, TornWriteScenario
from plasmacloud.lab.scenarios.follower_kill import FollowerKill
from plasmacloud.lab.scenarios.leader_kill import LeaderKill
from plasmacloud.lab.scenarios.leader_only_write import LeaderOnlyWrite
from plasmacloud.lab.scenarios.leader_term import LeaderTerm
from plasmacloud.lab.scenarios.lease_expiry import LeaseExpiry
from plasmacloud.lab.scenarios.membership.churn import MembershipChurn
from plasmacloud.lab.scenarios.membership.cluster_join import ClusterJoin
from plasmacloud.lab.scenarios.membership.formation import ClusterFormation
from plasmacloud.lab.scenarios.membership.quorum_recover import QuorumRecover
from plasmacloud.lab.scenarios.network_impairment import Delay, FlappingLink, Loss, Rate
from plasmacloud.lab.scenarios.node_kill import NodeKill
from plasmacloud.lab.scenarios.partition import Partition
from plasmacloud.lab.scenarios.pause import Pause
from plasmacloud.lab.scenarios.power_loss import PowerLoss
from plasmacloud.lab.scenarios.quorum_loss import QuorumLoss
from plasmacloud.lab.scenarios.replicate import WriteReplicateCommit
from plasmacloud.lab.scenarios.resources import ClockJumpScenario, CpuStarvedScenario, MemoryPressureScenario
from plasmacloud.lab.scenarios.restart_storm import RestartStorm
from plasmacloud.lab.scenarios.rolling_restart import RollingRestart
from plasmacloud.lab.scenarios.storm.scenarios import Storm
from plasmacloud.lab.scenarios.storm.soak import Soak
from plasmacloud.lab.scenarios.wan import Wan
from plasmacloud.lab.scenarios.watch_recovery import WatchRecovery
from plasmacloud.lab.targets.chainfire.scenarios import RollingUpgrade
from plasmacloud.lab.targets.data_services.s3_mistakes import S3MetadataLoss, S3MissingMount, S3StoreRestore
from plasmacloud.lab.targets.data_services.scenarios import (
    FlareCrossCluster,
    FlareNodeFailure,
    FlarePlacementFailover,
    FlareRegionSplit,
    S3NodeFailure,
    S3SigV4,
)

_ALL: tuple[Scenario, ...] = (
    ClusterFormation(),
    WriteReplicateCommit(),
    LeaderOnlyWrite(),
    LeaderKill(),
    LeaderTerm(),
    FollowerKill(),
    NodeKill(),
    PowerLoss(),
    QuorumLoss(),
    Pause(),
    Partition(),
    FlappingLink(),
    Delay(),
    Loss(),
    Rate(),
    Wan(),
    DiskFullScenario(),
    SlowDiskScenario(),
    SyncError(),
    TornWriteScenario(),
    ClockJumpScenario(),
    CpuStarvedScenario(),
    MemoryPressureScenario(),
    RestartStorm(),
    RollingRestart(),
    RollingUpgrade(),
    ClusterJoin(),
    QuorumRecover(),
    MembershipChurn(),
    WatchRecovery(),
    LeaseExpiry(),
    Storm(),
    Soak(),
    S3NodeFailure(),
    S3SigV4(),
    S3MetadataLoss(),
    S3StoreRestore(),
    S3MissingMount(),
    FlareNodeFailure(),
    FlarePlacementFailover(),
    FlareRegionSplit(),
    FlareCrossCluster(),
)
SCENARIOS: dict[str, Scenario] = {scenario.name: scenario for scenario in _ALL}


def find_scenario(name: str) -> Scenario:
    """Return the named scenario, or raise `ConfigError` with the valid names."""
    try:
        return SCENARIOS[name]
    except KeyError:
        raise ConfigError(f"unknown scenario {name!r}", hint=f"scenarios are {', '.join(SCENARIOS)}") from None


def cuts_network(plan: ScenarioPlan) -> bool:
    """Return whether the plan runs its nodes in a network that can be partitioned."""
    return find_scenario(plan.scenario).cuts and UNCUT not in plan.options
