"""The rig of a cluster storm. It runs the rounds, and replaces the cluster when a round has left it unusable."""

import sys
from pathlib import Path
from typing import Final

from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.scenarios.storm.schedule import FILE, encode
from plasmacloud.lab.targets.cluster.releases import released_python
from plasmacloud.lab.targets.cluster.storm.api import Api
from plasmacloud.lab.targets.cluster.storm.deployment import Deployment, Equipment
from plasmacloud.lab.targets.cluster.storm.deployment_rig import DeploymentRig
from plasmacloud.lab.targets.cluster.storm.faults import equipment_for
from plasmacloud.lab.targets.cluster.storm.model.causes import LEASE_S
from plasmacloud.lab.targets.cluster.storm.operations.recovery import RESTORE_STORE
from plasmacloud.lab.targets.cluster.storm.planned_schedule import RELEASED, cluster_schedule_of
from plasmacloud.lab.targets.cluster.storm.report import write_reports
from plasmacloud.lab.targets.cluster.storm.rounds import Round
from plasmacloud.lab.targets.cluster.storm.service_load import ServiceLoad
from plasmacloud.sandbox.cloud.local_cloud import CloudError

_NEED_SCHEDULER: Final = (
    "run-backup-job",
    "rebuild-backup-catalog",
    "prune-backups",
    "restore-live",
    "stall-live-restore",
)


class StormRig(DeploymentRig):
    """Runs the schedule in the plan."""

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> None:
        super().__init__(plan, data, recorder)
        self._schedule = cluster_schedule_of(plan)
        self._load: ServiceLoad | None = None

    async def drive(self) -> None:
        """Run all rounds. Raises `WaitTimeout` if a cluster does not form."""
        (self._recorder.directory / FILE).write_text(encode(self._schedule), encoding="utf-8")
        released, journal = self.plan.options.get(RELEASED), self._journal
        python = str(released_python(Path(released), self._data / "release")) if released else sys.executable
        for number, steps in enumerate(self._schedule.rounds, 1):
            journal.round, journal.steps, self.progress.trial = number, 0, number
            journal.write(f"round {number}")
            if self._cluster is None:
                await self._form_cluster(self._new_deployment(python))
            self.progress.doing = f"{len(steps)} steps; {len(self.workload.findings)} findings in earlier rounds"
            storm = self._new_state(kinds := self._schedule.kinds_in(steps))
            if released or self._schedule.header.ceph or RESTORE_STORE in kinds:
                storm.equipment &= ~Equipment.SECOND_SITE
            if storm.is_replicated:
                try:
                    await storm.deployment.start_second_site()
                except CloudError as error:
                    raise WaitTimeout(str(error)) from error
            if not await Round(storm, self._load, self.record).run(steps):
                await self._discard_cluster()
            self._record_power_cuts()
            self.workload.rounds += 1

    async def stop(self) -> None:
        try:
            await super().stop()
        finally:
            write_reports(self._recorder.directory, self._schedule, self.workload)

    def _new_deployment(self, python: str) -> Deployment:
        steps = self._schedule.kinds_in(self._schedule.faults)
        unused_roles = [] if self._schedule.header.data_services else ["objects", "metrics"]
        if steps.isdisjoint(_NEED_SCHEDULER):
            unused_roles.append("backup")
        directory = self._data / f"round-{self._journal.round}"
        equipment = equipment_for(steps) | (Equipment.CEPH if self._schedule.header.ceph else Equipment.NONE)
        return Deployment(directory, self.plan.nodes, python, unused_roles, equipment)

    async def _configure(self, deployment: Deployment, api: Api) -> None:
        await deployment.set_up("cluster", "failover", "set", "--lease", f"{LEASE_S}s")
        if self._schedule.header.data_services:
            self._load = ServiceLoad(deployment, api)
            await self._load.prepare()
