"""Scenarios specific to LightningStor and FlareDB, which also run all generic service scenarios."""

import asyncio
import shutil
import time
from collections.abc import Callable, Mapping
from typing import ClassVar

from plasmacloud.base.files.identity import accept_replacement
from plasmacloud.base.waiting import Polling
from plasmacloud.lab.engine.checks import Case, check_completed, data_checks
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.recorder import LOGS
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.power import PowerCut
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.failover import FailoverScenario, start_under_load
from plasmacloud.lab.targets.data_services.clients import ObjectClient
from plasmacloud.lab.targets.data_services.signature_forms import BODY, PATH, all_forms
from plasmacloud.lab.targets.data_services.target import DataService, FlareDb
from plasmacloud.verify.checks import Check
from plasmacloud.verify.events import Observed
from plasmacloud.verify.observations import Reading


class _MachineFailure(FailoverScenario):
    """Cuts the power of one machine per trial. The machine has rejoined once the service reports full replication."""

    default_trials = 6
    cuts_power = True
    thresholds: ClassVar[Mapping[str, float]] = {"rto_max_ms": 10_000, "rejoin_max_ms": 60_000}

    async def drive(self, rig: Rig) -> None:
        await start_under_load(rig)
        await rig.caught_up()
        for number in range(1, rig.plan.trials + 1):
            await rig.begin_trial(number)
            victim = await self.before(rig)
            fault = PowerCut([victim])
            fault_ns = await fault.inject(rig)
            await rig.require_writes(fault_ns)
            await self.meanwhile(rig, victim, fault_ns)
            await rig.finish_trial()
            await rig.end_trial(fault)
            await self.afterwards(rig)
        await rig.finish(KEY_PREFIX)

    async def before(self, rig: Rig) -> str:
        """Prepare the trial and return the name of the node to power off."""
        return await wait_for_gauge(rig, "leaders", lambda led: led > 0)

    async def meanwhile(self, rig: Rig, victim: str, fault_ns: int) -> None:
        """Act while the node is down. By default, wipe its disk in every second trial and wait for the loss to show."""
        if rig.trial % 2:
            await asyncio.to_thread(shutil.rmtree, rig.cluster[victim].spec.data_dir / "data")
            accept_replacement(rig.cluster[victim].spec.data_dir / "data")
        await wait_for_gauge(rig, "safe", lambda safe: safe == 0)
        rig.record(Observed, what="loss-noticed", ok=True, text=f"{victim}, after {_since_ms(fault_ns):.0f} ms")

    async def afterwards(self, rig: Rig) -> None:
        """Act after the node has rejoined."""

    def own_checks(self, case: Case) -> list[Check]:
        return observations(case)


class S3NodeFailure(_MachineFailure):
    """Powers off each LightningStor machine in turn."""

    name, only_on = "s3-node-failure", "lightningstor"
    must_hold = (
        "a machine fails during uploads, with or without its disk: no object is lost, altered or torn; replicas heal"
    )

    async def before(self, rig: Rig) -> str:
        return rig.cluster.names[rig.trial % len(rig.cluster.names)]


class FlareNodeFailure(_MachineFailure):
    """Powers off the leader of a FlareDB region."""

    name, only_on = "flaredb-node-failure", "flaredb"
    must_hold = (
        "a region's leader dies under load, with or without its disk: every replica has every acknowledged sample"
    )


class FlarePlacementFailover(_MachineFailure):
    """Powers off FlareDB's placement leader."""

    name, only_on = "flaredb-pd-failover", "flaredb"
    must_hold = "the placement leader dies: writes continue, and another node takes over placement within 10 s"
    thresholds: ClassVar[Mapping[str, float]] = {**_MachineFailure.thresholds, "placement_max_ms": 10_000}

    async def before(self, rig: Rig) -> str:
        return await wait_for_gauge(rig, "places", lambda places: places == 1)

    async def meanwhile(self, rig: Rig, victim: str, fault_ns: int) -> None:
        successor, took_ms = await self.before(rig), _since_ms(fault_ns)
        in_time = took_ms <= rig.plan.threshold("placement_max_ms")
        rig.record(Observed, what="placement", ok=in_time, text=f"{successor} took over after {took_ms:.0f} ms")


class FlareRegionSplit(_MachineFailure):
    """Splits one region into three and merges them again while machines fail."""

    name, only_on = "flaredb-region-split", "flaredb"
    must_hold = "regions split, move and merge under load while a machine dies: no sample is lost or duplicated"

    async def before(self, rig: Rig) -> str:
        await operate(rig, "tenant", "set", "default", "--regions", str(1 + rig.trial % 2 * 2))
        await asyncio.sleep(rig.rng.uniform(0, 1.5))
        return await super().before(rig)

    async def afterwards(self, rig: Rig) -> None:
        wanted = 1 + rig.trial % 2 * 2
        await wait_for_gauge(rig, "replicas", lambda count: count == wanted)
        rig.record(Observed, what="regions", ok=await rig.caught_up(), text=f"region count is {wanted}")


class FlareCrossCluster(_MachineFailure):
    """Forwards samples to a second, single-machine cluster, which is down whenever a machine of the first fails."""

    name, only_on = "flaredb-cross-cluster", "flaredb"
    must_hold = "both clusters have outages: lag is reported, and the second finally has every acknowledged sample"
    _far: Cluster

    async def drive(self, rig: Rig) -> None:
        target = FlareDb()
        target.context = _target(rig).context
        self._far = Cluster(
            target, 1, rig.cluster["n1"].spec.data_dir.with_name("far"), rig.recorder.directory / LOGS / "far"
        )
        connection = self._far.connect("n1")
        try:
            self._far["n1"].start()
            await super().drive(rig)
            await self.afterwards(rig)
            began_ns, found = time.monotonic_ns(), await connection.read_prefix(KEY_PREFIX, 0, timeout=30)
            rig.recorder.reading(Reading("second-cluster", KEY_PREFIX, 0, began_ns, {"far": found}, {}))
        finally:
            self._far.kill_all()
            await connection.close()

    async def before(self, rig: Rig) -> str:
        if rig.trial == 1:
            await operate(rig, "tenant", "replicate", "default", f"{self._far['n1'].spec.client.url}/api/v1/write")
        self._far.kill_all()
        return await super().before(rig)

    async def meanwhile(self, rig: Rig, victim: str, fault_ns: int) -> None:
        name = await wait_for_gauge(rig, "forward_lag_seconds", lambda lag_s: lag_s > 2)
        rig.record(Observed, what="lag-shown", ok=True, text=f"reported by {name}")
        self._far["n1"].start()

    async def afterwards(self, rig: Rig) -> None:
        since_ns = time.monotonic_ns()
        await wait_for_gauge(rig, "forward_lag_seconds", lambda lag_s: 0 < lag_s < _since_ms(since_ns) / 1000 - 1)


class S3SigV4(Scenario):
    """Sends every valid and forged form of a signed request to each node."""

    name, only_on = "s3-sigv4", "lightningstor"
    must_hold = "every valid signature form is accepted; forged ones get S3's error code and store nothing"
    default_trials = 1
    thresholds: ClassVar[Mapping[str, float]] = {}

    async def drive(self, rig: Rig) -> None:
        await start_under_load(rig)
        await rig.begin_trial(1)
        for name in rig.cluster.names:
            client = ObjectClient(*rig.cluster[name].spec.client)
            for form in all_forms(client):
                await client.ask("DELETE", PATH)
                answer = await client.send("PUT", form.target, form.headers, form.body)
                await client.close()
                stored = await client.ask("GET", PATH)
                code = answer.body.partition(b"<Code>")[2].partition(b"<")[0].decode()
                ok = code == form.code and (stored.status == 404 if form.code else stored.body == BODY)
                text = f"{form.name}, on {name}: {answer.status} {code}, then GET {stored.status}"
                rig.record(Observed, what="forged-refused" if form.code else "signed-accepted", ok=ok, text=text)
            await client.close()
        await rig.finish(KEY_PREFIX)

    def judge(self, case: Case) -> list[Check]:
        return [*observations(case), *data_checks(case), check_completed(case, 0)]

    def distributions(self, case: Case) -> dict[str, list[float]]:
        return {}


def observations(case: Case) -> list[Check]:
    """Return one check for each kind of observation that the scenario recorded."""
    seen, checks = [event for event in case.record.events if isinstance(event, Observed)], []
    for what in dict.fromkeys(event.what for event in seen):
        own = [event for event in seen if event.what == what]
        wrong = [event.text for event in own if not event.ok]
        said = f"{len(own) - len(wrong)} of {len(own)}; last observation: {own[-1].text}"
        checks.append(Check.of(what, wrong, said, "all"))
    return checks


def _target(rig: Rig) -> DataService:
    assert isinstance(rig.cluster.target, DataService)
    return rig.cluster.target


async def operate(rig: Rig, *words: str) -> None:
    """Run an operator command of the service."""
    nodes = [node.spec for node in rig.cluster.nodes.values()]
    await _target(rig).operate(nodes, rig.recorder.directory / LOGS / "operator.log", *words)


async def wait_for_gauge(rig: Rig, gauge: str, holds: Callable[[float], bool]) -> str:
    """Wait until the gauge satisfies ``holds`` on some node, and return that node's name."""
    async for _ in Polling(rig.plan.recovery_deadline_s, 0.1):
        for name in rig.cluster.running():
            if holds(await _target(rig).gauge(rig.cluster[name].spec, gauge)):
                return name
    raise WaitTimeout(f"metric {gauge} did not reach the expected value on any node")


def _since_ms(at_ns: int) -> float:
    return (time.monotonic_ns() - at_ns) / 1e6
