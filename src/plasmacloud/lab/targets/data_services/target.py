"""Starts LightningStor and FlareDB nodes and reads their replication state."""

import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from plasmacloud import __version__
from plasmacloud.base.extras import flaredb_problem
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.http_connection import HttpLink
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.engine.target import NodeSpec
from plasmacloud.lab.targets.chainfire.target import PROGRAM
from plasmacloud.lab.targets.data_services.clients import (
    ACCESS_KEY,
    SECRET_KEY,
    ObjectClient,
    SampleClient,
    SmallObjectClient,
)
from plasmacloud.lab.targets.service.definition import Definition, Load, Read, Ready, Thresholds, Write
from plasmacloud.lab.targets.service.target import ServiceTarget


class DataService(ServiceTarget):
    """Base class of both targets. ``command`` is the `plasma` subcommand, also used in metric and scenario names."""

    command: ClassVar[str]
    flags: ClassVar[tuple[str, ...]]

    def __init__(self, name: str, describe: str, client: type[Any], *, linearizable: bool) -> None:
        definition = Definition(
            name=name,
            start="{python} {host}",  # `argv` builds the real command line
            nodes=3,
            quorum=True,
            io_uring=False,
            env={"PLASMA_S3_ROOT_USER": ACCESS_KEY, "PLASMA_S3_ROOT_PASSWORD": SECRET_KEY},
            ready=Ready(http="GET /readyz", within="3m"),
            write=Write(repeatable=True),
            read=Read(linearizable=linearizable),
            load=Load(rate=40, timeout="2s"),
            thresholds=Thresholds(outage="10s", rejoin="60s"),
        )
        super().__init__(definition, "", Path(__file__).parent)
        self.describe, self.context.client, self.polls_s = describe, client, (0.2, 0.1)
        self.behind_proxies = False
        self._store_ports: dict[str, list[int]] = {}

    def version(self) -> str:
        return __version__

    def lacks(self, scenario: str) -> str | None:
        if scenario.startswith(f"{self.command}-") or super().lacks(scenario) is None:
            return None
        return "needs a store with a single leader"

    def adjusted(self, plan: ScenarioPlan) -> ScenarioPlan:
        return msgspec.structs.replace(super().adjusted(plan), options=plan.options)

    def argv(self, node: NodeSpec, cluster: Sequence[NodeSpec]) -> list[str]:
        super().argv(node, cluster)
        members = {each.name: self._store(each) for each in cluster}
        (client, peer), data = members[node.name], node.data_dir.absolute()
        store = [
            "chainfire",
            "serve",
            "--data-dir",
            str(data / "store"),
            "--listen-client",
            client,
            "--listen-peer",
            peer,
        ]
        store += ["--initial-cluster", ",".join(f"{name}={each[1]}" for name, each in members.items())]
        service = [self.command, "serve", "--data-dir", str(data / "data"), "--copies", str(len(cluster)), *self.flags]
        service += ["--listen", str(node.client), "--listen-peer", str(node.peer), "--timeout", "2s"]
        service += ["--endpoints", ",".join(each[0] for each in members.values())]
        both = ["--name", node.name, "--insecure"]  # on loopback or an isolated network
        return [
            sys.executable,
            "-m",
            "plasmacloud.lab.targets.data_services.machine",
            *store,
            *both,
            "--",
            *service,
            *both,
        ]

    async def is_fully_replicated(self, node: NodeSpec) -> bool:
        return await self.gauge(node, "safe") == 1

    async def gauge(self, node: NodeSpec, name: str) -> float:
        """Return the value of one of the node's metrics, or NaN if the node does not respond."""
        link = HttpLink(*node.client)
        try:
            page = (await link.request("GET", "/metrics", timeout=5)).body.decode()
        except AttemptFailed:
            page = ""
        finally:
            link.drop()
        found = re.search(rf"^plasma_{self.command}_{name} (\S+)", page, re.MULTILINE)
        return float(found[1] if found else "nan")

    async def operate(self, nodes: Sequence[NodeSpec], log: Path, *words: str) -> None:
        """Run an operator command of the service. Raises `WaitTimeout` if it fails."""
        endpoints = ",".join(self._store(node)[0] for node in nodes)
        child = ManagedProcess("plasma", [*PROGRAM, self.command, *words, "--endpoints", endpoints], log_path=log)
        if await child.run(60):
            raise WaitTimeout(f"plasma {self.command} {' '.join(words)} failed: see {log}")

    def _store(self, node: NodeSpec) -> list[str]:
        if node.name not in self._store_ports:
            self._store_ports[node.name] = free_ports(2)
        return [f"{node.client.host}:{port}" for port in self._store_ports[node.name]]


class LightningStor(DataService):
    """The object store target."""

    command, flags = "s3", ()

    def __init__(self) -> None:
        super().__init__(
            "lightningstor", "three machines with LightningStor and ChainFire", ObjectClient, linearizable=True
        )
        self.context.readers = 64  # reads wait for a quorum; on slow links fewer readers would lag the writers

    def fit_load(self, scenario: str) -> str:
        is_narrow = scenario == "rate"
        self.context.client = SmallObjectClient if is_narrow else ObjectClient
        return "objects are limited to about 4 KiB: the default sizes would saturate the links" if is_narrow else ""


class FlareDb(DataService):
    """The metrics store target. It checkpoints often, so that faults interrupt checkpoints."""

    command, flags = "flaredb", ("--no-monitoring", "--seal-every", "3s", "--rebuild-after", "2s")

    def __init__(self) -> None:
        super().__init__("flaredb", "three machines with FlareDB and ChainFire", SampleClient, linearizable=False)
        # All samples have the same times, so each query opens every block. Single reads would lag the writers.
        self.context.readers, self.context.keys_per_read = 1, 200

    def missing(self) -> str | None:
        return flaredb_problem()
