"""The registry of suites, and their suite-specific reports. To add a suite, write its package and list it here."""

from collections import ChainMap
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from plasmacloud.lab.engine.fingerprint import difference
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.suite import Suite
from plasmacloud.lab.targets.cluster.acceptance.suites import Acceptance, ClusterAcceptance
from plasmacloud.lab.targets.cluster.filling.suite import ClusterFull
from plasmacloud.lab.targets.cluster.partial_failures.suite import PartialFailures
from plasmacloud.lab.targets.cluster.scenarios import CLUSTER_SUITES
from plasmacloud.lab.targets.cluster.storm.suite import ClusterStorm, RbdClusterStorm
from plasmacloud.lab.targets.cluster.year.suite import ClusterYear, WitnessYear
from plasmacloud.lab.targets.election.val13.scenarios import Val13
from plasmacloud.lab.targets.election.val13x.scenarios import Val13x
from plasmacloud.lab.targets.iam.scenarios import IamAskingService, IamFailover
from plasmacloud.lab.targets.kubernetes.scenarios import KubernetesEtcdSuite, KubernetesSuite
from plasmacloud.lab.targets.patroni.scenarios import PatroniEtcdSuite, PatroniSuite
from plasmacloud.lab.targets.prismnet.migration import NetworkMigration
from plasmacloud.lab.targets.prismnet.scenarios import NETWORK_SUITES
from plasmacloud.lab.targets.sites.scenario import SiteLoss
from plasmacloud.lab.targets.sites.vm_suites import SiteRehearsal, VmSiteLoss, VmSiteRoundTrip
from plasmacloud.lab.targets.vmc.disk_scenarios import (
    VmSharedDirectory,
    VmStoragelessMigration,
    VmStorageLost,
    VmThreeMachines,
)
from plasmacloud.lab.targets.vmc.infrastructure_scenarios import (
    ServiceRestart,
    VmControlPlaneRestart,
    VmReplicaFailover,
    VmStorageCutOff,
)
from plasmacloud.lab.targets.vmc.lifecycle.scenario import VmLifecycle
from plasmacloud.lab.targets.vmc.linux.scenarios import (
    VmMigrationUnderLoad,
    VmPowerCut,
    VmPowerCutAll,
    VmPowerCutOneLink,
)
from plasmacloud.lab.targets.vmc.linux.storage_scenarios import STORAGE_SUITES
from plasmacloud.lab.targets.vmc.migration_scenarios import VmDrain, VmLiveMigration, VmMigrationFaults
from plasmacloud.lab.targets.vmc.rbd.scenarios import RBD_SUITES
from plasmacloud.lab.targets.vmc.room.scenarios import ROOM_SUITES
from plasmacloud.lab.targets.vmc.scenarios import (
    VmAgentKill,
    VmHostCutOff,
    VmHostDeath,
    VmHostFreeze,
    VmHostIsolated,
    VmKeeperFreeze,
    VmKeeperKill,
    VmQemuKill,
    VmSecondCopy,
)
from plasmacloud.lab.targets.vmc.store_outage import VmStoreLost
from plasmacloud.lab.targets.vmc.zones.scenarios import ZONE_SUITES

_ALL: tuple[Suite, ...] = (
    VmPowerCut(),
    VmPowerCutOneLink(),
    *ROOM_SUITES,
    VmPowerCutAll(),
    VmMigrationUnderLoad(),
    VmHostDeath(),
    VmHostFreeze(),
    VmHostCutOff(),
    VmHostIsolated(),
    VmStorageCutOff(),
    VmQemuKill(),
    VmAgentKill(),
    VmKeeperKill(),
    VmKeeperFreeze(),
    VmLiveMigration(),
    VmDrain(),
    VmMigrationFaults(),
    VmStoreLost(),
    VmControlPlaneRestart(),
    VmReplicaFailover(),
    VmThreeMachines(),
    VmStoragelessMigration(),
    VmSharedDirectory(),
    VmLifecycle(),
    VmStorageLost(),
    *STORAGE_SUITES,
    *ZONE_SUITES,
    ServiceRestart(),
    VmSecondCopy(),
    *RBD_SUITES,
    *NETWORK_SUITES,
    NetworkMigration(),
    *CLUSTER_SUITES,
    ClusterAcceptance(),
    PartialFailures(),
    ClusterYear(),
    WitnessYear(),
    ClusterFull(),
    ClusterStorm(),
    RbdClusterStorm(),
    SiteLoss(),
    VmSiteLoss(),
    VmSiteRoundTrip(),
    IamFailover(),
    IamAskingService(),
    Val13(),
    Val13x(),
    KubernetesSuite(),
    KubernetesEtcdSuite(),
    PatroniSuite(),
    PatroniEtcdSuite(),
)
SUITES: dict[str, Suite] = {suite.name: suite for suite in _ALL}
"""The suites that `plasma lab run` offers."""
JUDGED_SUITES: Mapping[str, Suite] = ChainMap(
    SUITES, {Acceptance.name: Acceptance(), SiteRehearsal.name: SiteRehearsal()}
)
"""All suites whose evidence the lab can judge."""


def write_suite_reports(directory: Path, judgement: ScenarioResult) -> None:
    """Write the reports that the suite's specification requires. Do nothing for a plain scenario."""
    for name, content in _reports(judgement).items():
        (directory / name).write_bytes(content)


def suite_reports_differ(directory: Path, judgement: ScenarioResult) -> str | None:
    """Return the first difference between a suite's stored reports and the evidence, or None."""
    for name, content in _reports(judgement).items():
        if not name.endswith(".json"):
            continue  # The text reports contain the same facts.
        try:
            found = difference(msgspec.json.decode((directory / name).read_bytes()), msgspec.json.decode(content))
        except (OSError, ValueError) as error:
            found = str(error)
        if found is not None:
            return f"{directory.name}/{name} does not match the evidence: {found}"
    return None


def is_of_vms(result: ScenarioResult) -> bool:
    """Return whether the outages in the result are VM outages."""
    return result.scenario in JUDGED_SUITES and JUDGED_SUITES[result.scenario].of_vms


def headlines(results: Iterable[ScenarioResult]) -> list[tuple[str, ScenarioResult]]:
    """Return the headline sentences for the top of the report, each with its result."""
    said = ((SUITES[result.scenario].headline(result), result) for result in results if result.scenario in SUITES)
    return [(text, result) for text, result in said if text]


def _reports(judgement: ScenarioResult) -> dict[str, bytes]:
    suite = SUITES.get(judgement.scenario)
    return suite.reports(judgement) if suite is not None else {}
