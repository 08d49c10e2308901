"""The process supervisor of `plasma up`.

Each node is a separate `plasma chainfire serve` process with its own data and log. The supervisor reports when a node
is ready, restarts nodes that exit, and stops them all on request. The nodes die with the supervisor in any case.
"""

import asyncio
import shlex
import shutil
import sys
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.restart_policy import Ending, Restarts, describe_ending
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.base.units import format_duration
from plasmacloud.client import Client, ClientError
from plasmacloud.operations.local_cluster.data_services import suggest_data, urls_of
from plasmacloud.operations.local_cluster.iam import suggest_login
from plasmacloud.operations.local_cluster.pki import certificates
from plasmacloud.operations.local_cluster.plan import (
    ClusterPlan,
    NodePlan,
    late_hint,
)
from plasmacloud.operations.local_cluster.reporter import Reporter, Table
from plasmacloud.operations.local_cluster.server_process import ServerProcess

if TYPE_CHECKING:
    from plasmacloud.operations.local_cluster.election import ElectionServices

STOP_GRACE_S = 10.0
WATCH_S = 0.1
LOG_LINES = 5


class StartError(PlasmaError):
    """The local cluster failed to start."""


class _Node:
    """A node's process and restart state."""

    def __init__(self, plan: NodePlan, process: ManagedProcess) -> None:
        self.plan = plan
        self.process = process
        self.restarts = Restarts()
        self.started_at = 0.0
        self.restart_at: float | None = None  # loop time; None while running or after giving up
        self.gave_up = False
        self.watcher: asyncio.Task[None] | None = None  # reports when the node is ready

    @property
    def name(self) -> str:
        return self.plan.name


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
        self._nodes = [
            _Node(
                node,
                ManagedProcess(
                    node.name, argv(plan, node, data_dir / node.name), log_path=data_dir / f"{node.name}.log"
                ),
            )
            for node in plan.nodes
        ]
        self._stop = asyncio.Event()
        self._exit_code = int(ExitCode.OK)

    async def run(self) -> int:
        """Start the cluster, supervise it until stopped, and return the exit code. Raises `StartError`."""
        stop_on_signals(self._stop.set, again=self._kill_all)
        tls = None if self._tls is None else ClientTls(self._tls)
        async with Client(self._plan.endpoints, timeout=1.0, tls=tls) as client:
            watch = None
            try:
                for node in self._nodes:
                    self._start(node, client)
                watch = asyncio.create_task(self._watch(client))
                if await self._become_ready() and await self._start_election():
                    for server in self._servers:
                        if not self._stop.is_set():
                            await server.start()
                    self._announce()
                    await self._stop.wait()
            finally:
                if watch is not None:
                    watch.cancel()
                    await asyncio.wait({watch})
                if self._election is not None:
                    await self._election.stop()
                for server in self._servers:
                    await server.stop(STOP_GRACE_S)
                await self._stop_all()
        return self._exit_code

    def _kill_all(self) -> None:
        """Kill all processes after a second stop signal."""
        for node in self._nodes:
            node.process.kill()
        if self._election is not None:
            self._election.kill()

    def _start(self, node: _Node, client: Client) -> None:
        node.process.start()
        node.started_at = asyncio.get_running_loop().time()
        node.restart_at = None
        node.watcher = asyncio.create_task(self._report_when_ready(node, client))

    async def _report_when_ready(self, node: _Node, client: Client) -> None:
        while True:
            try:
                status = await client.status(node.plan.client)
            except ClientError:
                status = None
            if status is not None and status.leader != 0:
                break
            await asyncio.sleep(WATCH_S)
        took = format_duration(asyncio.get_running_loop().time() - node.started_at)
        self._reporter.say(
            f"{node.name} ready at {node.plan.client} after {took} (process {node.process.pid})", color="green"
        )

    async def _become_ready(self) -> bool:
        """Wait until all nodes are ready; return False if stopped first. Raises `StartError` on failure or timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._ready_timeout_s
        while not all(node.watcher is not None and node.watcher.done() for node in self._nodes):
            refused = [node for node in self._nodes if node.gave_up]
            if refused:
                raise StartError(
                    f"{refused[0].name} cannot run:\n{self._log_tail(refused[0])}",
                    hint=f"see the full log in {refused[0].process.log_path}",
                )
            if loop.time() >= deadline:
                late = [node for node in self._nodes if node.watcher is None or not node.watcher.done()]
                raise StartError(
                    f"{', '.join(node.name for node in late)} not ready within "
                    f"{format_duration(self._ready_timeout_s)}:\n{self._log_tail(late[0])}",
                    hint=late_hint(self._data_dir, shutil.disk_usage(self._data_dir).free),
                )
            if await self._stopped_within(WATCH_S):
                return False
        return True

    async def _start_election(self) -> bool:
        """Start the election services, if any; return False if stopped first."""
        if self._election is None:
            return True
        starting = asyncio.create_task(self._election.start(self._ready_timeout_s))
        stopping = asyncio.create_task(self._stop.wait())
        try:
            await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
            if not starting.done():
                return False
            await starting  # propagates a start-up error
            return True
        finally:
            for task in (starting, stopping):
                task.cancel()
            await asyncio.wait({starting, stopping})

    async def _stopped_within(self, seconds: float) -> bool:
        try:
            async with asyncio.timeout(seconds):
                await self._stop.wait()
        except TimeoutError:
            return False
        return True

    def _announce(self) -> None:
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

    async def _watch(self, client: Client) -> None:
        """Restart nodes that have exited."""
        loop = asyncio.get_running_loop()
        while True:
            for node in self._nodes:
                if node.gave_up or node.process.running:
                    continue
                if node.restart_at is None:
                    self._ended(node, loop.time())
                elif loop.time() >= node.restart_at:
                    self._start(node, client)
            for server in self._servers:
                server.watch(loop.time())
            if all(node.gave_up for node in self._nodes):
                self._reporter.say("all nodes have failed permanently", color="red")
                self._exit_code = self._nodes[0].process.returncode or int(ExitCode.FAILED)
                self._stop.set()
                return
            await asyncio.sleep(WATCH_S)

    def _ended(self, node: _Node, now: float) -> None:
        code = node.process.returncode
        assert code is not None
        if node.watcher is not None:
            node.watcher.cancel()
            node.watcher = None
        ending, wait_s = node.restarts.ended(code, now - node.started_at)
        told = f"{node.name} {describe_ending(code)}"
        if ending is Ending.GIVE_UP:
            node.gave_up = True
            self._reporter.say(f"{told} and will not be restarted; see {node.process.log_path}", color="red")
        else:
            node.restart_at = now + wait_s
            self._reporter.say(f"{told}; restarting in {format_duration(wait_s)}", color="yellow")

    async def _stop_all(self) -> None:
        for node in self._nodes:
            if node.watcher is not None:
                node.watcher.cancel()
        if any(node.process.running for node in self._nodes):
            self._reporter.say("stopping")
        codes = await asyncio.gather(*(node.process.stop_async(STOP_GRACE_S) for node in self._nodes))
        for node, code in zip(self._nodes, codes, strict=True):
            if code not in (0, None) and not node.gave_up and node.restart_at is None:
                self._reporter.say(f"{node.name} {describe_ending(code)}", color="yellow")

    def _log_tail(self, node: _Node) -> str:
        try:
            with node.process.log_path.open(errors="replace") as log:
                lines = deque(log, maxlen=LOG_LINES)
        except OSError:
            return "  (no log file)"
        return "".join(f"  {line}" for line in lines).rstrip()
