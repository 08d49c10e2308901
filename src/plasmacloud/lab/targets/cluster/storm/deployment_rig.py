"""The base class of rigs that run scribe guests on a `Deployment`, and replace it when it has become unusable."""

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from msgspec.structs import asdict

from plasmacloud.guests.scribe import BOOT_SECTOR, disk_content
from plasmacloud.lab.engine.base_rig import Progress
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.cluster.storm.api import Api
from plasmacloud.lab.targets.cluster.storm.consoles import Consoles
from plasmacloud.lab.targets.cluster.storm.deployment import Deployment
from plasmacloud.lab.targets.cluster.storm.faults import equipment_for
from plasmacloud.lab.targets.cluster.storm.inventory import IMAGE
from plasmacloud.lab.targets.cluster.storm.journal import Journal
from plasmacloud.lab.targets.cluster.storm.state import Storm
from plasmacloud.sandbox.cloud.local_cloud import CloudError
from plasmacloud.verify.events import AnyEvent, UnsyncedDropped


class DeploymentRig:
    """Owns the deployment and the evidence."""

    boot_sector = BOOT_SECTOR

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> None:
        self.plan, self.progress = plan, Progress()
        self._data, self._recorder = data.absolute(), recorder
        self._journal = Journal(recorder.directory)
        self.workload = self._journal.observations
        self._cluster: tuple[Deployment, Api] | None = None

    def record(self, make: Any, *, at_ns: int | None = None, **facts: object) -> AnyEvent:
        event: AnyEvent = make(at_ns=at_ns or time.monotonic_ns(), trial=self._journal.round, **facts)
        self._recorder.event(event)
        return event

    async def stop(self) -> None:
        try:
            await self._discard_cluster()
        finally:
            self._journal.save()

    async def _form_cluster(self, deployment: Deployment) -> None:
        """Start a deployment and import the guests' image. Raises `WaitTimeout`."""
        self.progress.doing = "forming the cluster"
        self._cluster = deployment, Api(deployment)
        (image := deployment.directory / "scribe.raw").write_bytes(disk_content(boot_sector=self.boot_sector))
        try:
            await deployment.start()
            await self._configure(*self._cluster)
            await deployment.set_up("image", "import", image, "--as", IMAGE, "--no-cloud-init")
            await deployment.set_up("image", "set", IMAGE, "--shared")
        except CloudError as error:
            raise WaitTimeout(str(error)) from error

    async def _configure(self, deployment: Deployment, api: Api) -> None:
        """Change the settings of a new cluster. Raises `CloudError`."""

    def _new_state(self, steps: Iterable[str]) -> Storm:
        """Return the state for a round with these steps on the current cluster, which has no VMs."""
        assert self._cluster is not None
        deployment, api = self._cluster
        equipment = equipment_for(steps) & deployment.equipment
        consoles = Consoles(deployment.directory, deployment.rbd_volumes)
        return Storm(self.plan, deployment, api, consoles, self._journal, equipment, boot_sector=self.boot_sector)

    def _record_power_cuts(self) -> None:
        """Add to the evidence what the power cuts since the last call have dropped."""
        while self._cluster is not None and self._cluster[0].dropped:
            machine, dropped = self._cluster[0].dropped.pop(0)
            self.record(UnsyncedDropped, node=machine, **asdict(dropped))

    async def _discard_cluster(self) -> None:
        self._record_power_cuts()
        if self._cluster is not None:
            (deployment, api), self._cluster = self._cluster, None
            deployment.close(self._recorder.directory / LOGS / deployment.directory.name)
            await api.close()
