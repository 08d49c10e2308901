"""`plasma up` without VMs: three store nodes and the optional services, directly on this machine.

Each node is a separate `plasma chainfire serve` process with its own data and log. All processes die with `plasma up`.
"""

import shlex
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client, ClientError
from plasmacloud.local_cluster.data_services import suggest_data, urls_of
from plasmacloud.local_cluster.iam import suggest_login
from plasmacloud.local_cluster.pki import certificates
from plasmacloud.local_cluster.plan import ClusterPlan, NodePlan
from plasmacloud.local_cluster.reporter import Reporter, Table
from plasmacloud.local_cluster.server_process import ServerProcess
from plasmacloud.local_cluster.stages import StageRunner
from plasmacloud.local_cluster.supervised_process import SupervisedProcess

if TYPE_CHECKING:
    from plasmacloud.local_cluster.election import ElectionServices


class _Node(SupervisedProcess):
    """A store member, which is ready once it knows a leader."""

    def __init__(self, plan: NodePlan, process: ManagedProcess, client: Client, reporter: Reporter) -> None:
        super().__init__(plan.name, process, reporter)
        self.plan = plan
        self._client = client

    async def probe(self) -> bool:
        try:
            return (await self._client.status(self.plan.client)).leader != 0
        except ClientError:
            return False

    def ready_message(self, took: str) -> str:
        return f"{self.name} ready at {self.plan.client} after {took} (process {self.process.pid})"


Argv = Callable[[ClusterPlan, NodePlan, Path], Sequence[str]]
"""A function that builds a node's command line from the plan and its data directory."""


def serve_argv(plan: ClusterPlan, node: NodePlan, directory: Path) -> Sequence[str]:
    """Return the command line that runs a ChainFire node with this Python interpreter."""
    argv = [sys.executable, "-m", "plasmacloud", "chainfire", "serve"]
    argv += ["--name", node.name, "--data-dir", str(directory)]
    argv += ["--listen-client", node.client, "--listen-peer", node.peer]
    if plan.tls:
        argv += ["--tls", str(certificates(directory.parent)), "--client-auth"]
    return [*argv, "--initial-cluster", plan.initial_cluster]


class Supervisor:
    """Runs the nodes of a plan until a stop signal."""

    def __init__(
        self,
        plan: ClusterPlan,
        data_dir: Path,
        *,
        ready_timeout_s: float,
        reporter: Reporter,
        argv: Argv = serve_argv,
        tls: TlsFiles | None = None,
        election: "ElectionServices | None" = None,
        iam: ServerProcess | None = None,
        data: Sequence[ServerProcess] = (),
    ) -> None:
        """``tls`` holds the client certificate for connecting to the nodes."""
        self._tls = tls
        self._plan = plan
        self._election = election
        self._iam = iam
        self._servers = [*filter(None, [iam]), *data]
        self._data_dir = data_dir
        self._ready_timeout_s = ready_timeout_s
        self._reporter = reporter
        self._argv = argv
        self._nodes: list[_Node] = []

    async def run(self) -> int:
        """Start the cluster, supervise it until stopped, and return the exit code. Raises `PlasmaError`."""
        tls = None if self._tls is None else ClientTls(self._tls)
        async with Client(self._plan.endpoints, timeout=1.0, tls=tls) as client:
            self._nodes = [self._node(node, client) for node in self._plan.nodes]
            stages = [self._nodes, *(self._election.stages if self._election else ()), self._servers]
            return await StageRunner(stages, self._data_dir, self._ready_timeout_s, self._reporter).run(self._announce)

    def _node(self, node: NodePlan, client: Client) -> _Node:
        argv = self._argv(self._plan, node, self._data_dir / node.name)
        process = ManagedProcess(node.name, argv, log_path=self._data_dir / f"{node.name}.log")
        return _Node(node, process, client, self._reporter)

    async def _announce(self) -> None:
        nodes = [
            {
                "name": node.name,
                "client": node.plan.client,
                "peer": node.plan.peer,
                "pid": node.process.pid,
                "log": str(node.process.log_path),
            }
            for node in self._nodes
        ]
        endpoints = ",".join(self._plan.endpoints)
        tls = self._tls
        files = {} if tls is None else {"cacert": str(tls.authority), "cert": str(tls.certificate), "key": str(tls.key)}
        tables = [Table(["NODE", "CLIENTS", "PEERS", "PID", "LOG"], [list(node.values()) for node in nodes])]
        document: dict[str, Any] = {"endpoints": endpoints, "data_dir": str(self._data_dir), "nodes": nodes}
        document |= {**files, **urls_of(self._servers)}
        if self._iam is not None:
            document["iam"] = self._iam.url
        if self._election is not None:
            document["election"] = self._election.facts()
            tables.append(self._election.table())
        self._reporter.describe(document, tables)
        self._reporter.say("\nThe cluster is ready. Try, in another terminal:")
        self._reporter.say(f"  export PLASMA_ENDPOINTS={endpoints}")
        if files:
            self._reporter.say(
                "  export " + " ".join(f"PLASMA_{name.upper()}={shlex.quote(file)}" for name, file in files.items())
            )
        self._reporter.say("  plasma kv put greeting hello")
        self._reporter.say("  plasma chainfire status")
        if self._election is not None:
            self._election.suggest()
        if self._iam is not None:
            suggest_login(self._iam, self._reporter)
        suggest_data(self._servers, self._reporter)
        self._reporter.say("Ctrl-C stops it; the data is kept.")
