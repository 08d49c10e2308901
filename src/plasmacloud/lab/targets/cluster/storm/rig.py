"""The rig of a cluster storm. It runs the rounds, and replaces the cluster when a round has left it unusable."""

import sys
import time
from pathlib import Path
from typing import Any

from plasmacloud.guests.scribe import disk_content
from plasmacloud.lab.engine.base_rig import Progress
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.scenarios.storm.schedule import FILE, encode
from plasmacloud.lab.targets.cluster.releases import released_python
from plasmacloud.lab.targets.cluster.storm.api import Api
from plasmacloud.lab.targets.cluster.storm.consoles import Consoles
from plasmacloud.lab.targets.cluster.storm.deployment import Deployment
from plasmacloud.lab.targets.cluster.storm.inventory import IMAGE
from plasmacloud.lab.targets.cluster.storm.journal import Journal
from plasmacloud.lab.targets.cluster.storm.model.causes import LEASE_S
from plasmacloud.lab.targets.cluster.storm.planned_schedule import RELEASED, cluster_schedule_of
from plasmacloud.lab.targets.cluster.storm.report import write_reports
from plasmacloud.lab.targets.cluster.storm.rounds import Round
from plasmacloud.lab.targets.cluster.storm.service_load import ServiceLoad
from plasmacloud.lab.targets.cluster.storm.state import Storm
from plasmacloud.sandbox.cloud.local_cloud import CloudError
from plasmacloud.verify.events import AnyEvent


class StormRig:
    """Owns the deployment and the evidence."""

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> None:
        self.plan, self.progress = plan, Progress()
        self._data, self._recorder = data.absolute(), recorder
        self._journal = Journal(recorder.directory)
        self.workload = self._journal.observations
        self._schedule = cluster_schedule_of(plan)
        self._cluster: tuple[Deployment, Api, ServiceLoad | None] | None = None

    def record(self, make: Any, *, at_ns: int | None = None, **facts: object) -> AnyEvent:
        event: AnyEvent = make(at_ns=at_ns or time.monotonic_ns(), trial=self._journal.round, **facts)
        self._recorder.event(event)
        return event

    async def drive(self) -> None:
        """Run all rounds. Raises `WaitTimeout` if a cluster does not form."""
        (self._recorder.directory / FILE).write_text(encode(self._schedule), encoding="utf-8")
        released, journal = self.plan.options.get(RELEASED), self._journal
        python = str(released_python(Path(released), self._data / "release")) if released else sys.executable
        for number, steps in enumerate(self._schedule.rounds, 1):
            journal.round, journal.steps, self.progress.trial = number, 0, number
            journal.write(f"round {number}")
            deployment, api, load = self._cluster or await self._form_cluster(python)
            self.progress.doing = f"{len(steps)} steps; {len(self.workload.findings)} findings in earlier rounds"
            storm = Storm(self.plan, deployment, api, Consoles(deployment.directory), journal)
            if not await Round(storm, load, self.record).run(steps):
                await self._discard_cluster()
            self.workload.rounds += 1

    async def stop(self) -> None:
        try:
            await self._discard_cluster()
        finally:
            self._journal.save()
            write_reports(self._recorder.directory, self._schedule, self.workload)

    async def _form_cluster(self, python: str) -> tuple[Deployment, Api, ServiceLoad | None]:
        self.progress.doing = "forming the cluster"
        unused_roles = [] if self._schedule.header.data_services else ["objects", "metrics"]
        if not any(step.do == "run-backup-job" for step in self._schedule.faults):
            unused_roles.append("backup")
        deployment = Deployment(self._data / f"round-{self._journal.round}", self.plan.nodes, python, unused_roles)
        api = Api(deployment)
        load = ServiceLoad(deployment, api) if self._schedule.header.data_services else None
        self._cluster = deployment, api, load
        (image := deployment.directory / "scribe.raw").write_bytes(disk_content())
        try:
            await deployment.start()
            await deployment.set_up("cluster", "failover", "set", "--lease", f"{LEASE_S}s")
            if load is not None:
                await load.prepare()
            await deployment.set_up("image", "import", image, "--as", IMAGE)
        except CloudError as error:
            raise WaitTimeout(str(error)) from error
        return self._cluster

    async def _discard_cluster(self) -> None:
        if self._cluster is not None:
            (deployment, api, _), self._cluster = self._cluster, None
            deployment.close(self._recorder.directory / LOGS / deployment.directory.name)
            await api.close()
