"""Runs the cases in turn on one cluster, and replaces the cluster if a case has left it unusable."""

import contextlib
import sys
from typing import Final

from plasmacloud.lab.targets.cluster.partial_failures.cases import CASES, FaultCase
from plasmacloud.lab.targets.cluster.partial_failures.outcome import FILE, Outcome, judge_outcome
from plasmacloud.lab.targets.cluster.partial_failures.staging import clear_scene, set_scene
from plasmacloud.lab.targets.cluster.partial_failures.trial import Trial
from plasmacloud.lab.targets.cluster.storm.api import Unavailable
from plasmacloud.lab.targets.cluster.storm.deployment import Deployment, Equipment
from plasmacloud.lab.targets.cluster.storm.deployment_rig import DeploymentRig
from plasmacloud.lab.targets.cluster.storm.faults import equipment_for
from plasmacloud.lab.targets.cluster.storm.faults.repetition import repeating
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, RoundFailed, Storm
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS

_UNUSED_ROLES: Final = ("objects", "metrics", "backup", "identity")
_STORE_TIMERS: Final = {name: value for name, value in LONG_TIMERS.items() if "CHAINFIRE" in name}
"""An untimed run keeps the default lease, because the lengths of the interruptions are chosen for it."""


class PartialFailureRig(DeploymentRig):
    """Each case is one round of the journal."""

    async def drive(self, names: list[str]) -> None:
        """Run these cases. Raises `WaitTimeout` if a cluster does not form."""
        equipment = equipment_for(CASES[name].fault for name in names) | Equipment.API_EVERYWHERE
        timers = _STORE_TIMERS if self.plan.untimed else {}
        for number, name in enumerate(names, 1):
            self._journal.round = self.progress.trial = number
            if self._cluster is None:
                directory = self._data / f"round-{number}"
                await self._form_cluster(
                    Deployment(directory, self.plan.nodes, sys.executable, _UNUSED_ROLES, equipment, timers)
                )
            self._journal.write(f"round {number}: {name}")
            self.progress.doing = name
            case, storm = CASES[name], self._new_state([CASES[name].fault])
            outcome = Outcome(name, bool(case.cause), case.stall_threshold, not_run="the cluster was not ready")
            try:
                await self._run_case(storm, case, outcome)
            except (RoundFailed, Unavailable) as error:
                if isinstance(error, Unavailable):
                    self._journal.check("healing/unavailable", str(error))
                with contextlib.suppress(Unavailable):
                    self._journal.save_records(await storm.api.keys("/plasmacloud/vmc/"))
                await self._discard_cluster()
            self._record_power_cuts()
            outcome.problems += [f"{it.rule}: {it.text}" for it in self.workload.findings if it.round == number]
            self.workload.acknowledged += storm.consoles.writes
            self.workload.rounds += 1
            self._report(outcome)

    async def _run_case(self, storm: Storm, case: FaultCase, outcome: Outcome) -> None:
        async def read_consoles() -> None:
            storm.consoles.read()

        try:
            async with repeating(read_consoles, 0.2):
                scene = await set_scene(storm, case, self.plan.seed + list(CASES).index(case.name))
            outcome.machine = scene.machine
            await Trial(scene, case, outcome, self.record).run()
        except NotApplicable as error:
            outcome.not_run = str(error)
        await clear_scene(storm, case)

    def _report(self, outcome: Outcome) -> None:
        self._recorder.append(FILE, outcome)
        check = judge_outcome(outcome, self.plan.thresholds)
        text = "\n      ".join([f"{check.verdict.value}  {check.name:22} {check.measured}", *check.findings])
        self._journal.write(text)
        self.progress.results.append(text)
