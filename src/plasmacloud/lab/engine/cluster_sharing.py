"""Passes a running cluster from one scenario to the next, which saves forming a new one.

A cluster is passed on only by a scenario that has passed, and only to the scenario that follows it directly.
"""

import shutil
from pathlib import Path
from typing import Protocol, runtime_checkable

from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.suite import AnyRig


class RunningCluster(Protocol):
    """A cluster that keeps its files in ``data``."""

    data: Path

    def close(self) -> None: ...


@runtime_checkable
class SharingSuite(Protocol):
    """A suite that can leave its cluster running, and run on one that another suite has left."""

    def detach_cluster(self, rig: AnyRig) -> RunningCluster | None:
        """Return the rig's cluster if it may be used again. Stopping the rig then leaves the cluster running."""

    def rig_on(self, cluster: RunningCluster, plan: ScenarioPlan, recorder: Recorder) -> AnyRig | None:
        """Return a rig that owns the cluster from now on, or None if the plan needs a different cluster."""


class SpareCluster:
    """Owns a cluster between two scenarios."""

    def __init__(self) -> None:
        self._cluster: RunningCluster | None = None

    def keep(self, suite: object, rig: AnyRig) -> bool:
        """Take the cluster of a rig that has completed its steps, and return whether its suite allowed that."""
        self._cluster = suite.detach_cluster(rig) if isinstance(suite, SharingSuite) else None
        return self._cluster is not None

    def offer(self, suite: object, plan: ScenarioPlan, recorder: Recorder) -> tuple[AnyRig, Path] | None:
        """Return a rig on the spare cluster, and its data directory. A cluster that does not fit is discarded."""
        cluster = self._cluster
        if cluster and isinstance(suite, SharingSuite) and (rig := suite.rig_on(cluster, plan, recorder)):
            self._cluster = None
            return rig, cluster.data
        self.discard()
        return None

    def discard(self) -> None:
        """Stop the spare cluster, if there is one, and delete its data."""
        if self._cluster is not None:
            self._cluster.close()
            shutil.rmtree(self._cluster.data, ignore_errors=True)
            self._cluster = None
