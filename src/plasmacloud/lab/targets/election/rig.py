"""The election rig: a private PostgreSQL, election servers that campaign in it, fenced writes and observers.

VAL13 and its extension are built on this rig. Every wait has a deadline, every process is stopped by its own PID, and
everything that the rig created is removed, even after a failure.
"""

import asyncio
import contextlib
import signal
import time
from collections.abc import Sequence
from pathlib import Path

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.lab.engine.base_rig import BaseRig
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.election.api import ServerApi
from plasmacloud.lab.targets.election.observations import StatusWatcher
from plasmacloud.lab.targets.election.servers import PLASMA, ElectionServer
from plasmacloud.lab.targets.election.writers import KEY_PREFIX, FencedWrites
from plasmacloud.postgres import PostgresServer, StopMode
from plasmacloud.postgres.sessions import NotReady
from plasmacloud.verify.events import (
    CaughtUp,
    FaultInjected,
    LeaderSeen,
    NodeRestarted,
    NodeStarted,
    ProcessEnded,
    TrialBegan,
    WindowClosed,
)
from plasmacloud.verify.observations import KeyRecord, Reading

POSTGRES = "postgres"
START_DEADLINE_S = 30.0
END_DEADLINE_S = 15.0
AFTERMATH_OPS = 20
_UNTIMED_TIMERS = ("--demote-after", "4s", "--session-timeout", "6s")
"""With the default timers, a leader that stalls for half a second may step down although no fault was injected."""
_CLI_TIMEOUT_S = 30.0
_POLL_S = 0.05
_LEDGER = "SELECT key, value, epoch, version FROM ha_probe WHERE starts_with(key, $1) ORDER BY key"


class ElectionRig(BaseRig):
    """One PostgreSQL and its election servers, with a fenced write load and a status watcher.

    The caller creates the servers. Nothing runs until `start_postgres` and `start_server` are called.
    """

    def __init__(
        self,
        plan: ScenarioPlan,
        recorder: Recorder,
        postgres: PostgresServer,
        servers: Sequence[ElectionServer],
        data: Path,
    ) -> None:
        super().__init__(plan, recorder)
        self.directory = recorder.directory
        self.postgres = postgres
        self.servers = {server.name: server for server in servers}
        if plan.untimed:
            for server in servers:
                server.process.argv = [*server.process.argv, *_UNTIMED_TIMERS]
        self.workload: FencedWrites = FencedWrites({s.name: (s.host, s.port) for s in servers}, recorder, plan)
        self.watcher = StatusWatcher(self.servers, recorder, untimed=plan.untimed)
        self._data = data
        self._programs = 0

    # -- start and stop ----------------------------------------------------------------------------------------

    async def start_postgres(self) -> None:
        """Create and start the database, and start the observers."""
        self.doing("starting PostgreSQL")
        self._tasks.append(asyncio.create_task(self.watch_stalls()))
        await self.postgres.create()
        pid = await self.postgres.start()
        self.record(NodeStarted, node=POSTGRES, pid=pid, incarnation=1)
        self.note(f"{self.postgres.binaries}, port {self.postgres.port}")
        self.watcher.start()

    def start_server(self, name: str) -> int:
        """Start a new session of an election server and return its PID."""
        server = self.servers[name]
        old = server.process.pid if server.session >= 0 else None
        pid = server.start()
        self.record(NodeStarted, node=name, pid=pid, incarnation=server.session + 1)
        if old is not None:
            self.record(NodeRestarted, node=name, old_pid=old, new_pid=pid)
        return pid

    async def answering(self, name: str) -> None:
        """Wait until a server responds to status requests."""
        self.doing(f"waiting for {name}")

        def answers() -> bool:
            self.check_running(name)
            return name in self.watcher.latest

        await self.watcher.until(answers, timeout=START_DEADLINE_S, what=f"{name} responds")

    def check_running(self, *names: str) -> None:
        """Raise `WaitTimeout` if one of these servers has exited, since waiting for it is then pointless."""
        for name in names:
            server = self.servers[name]
            if not server.running:
                status = server.process.returncode
                raise WaitTimeout(f"{name} exited with status {status}", hint=f"see {server.log_path}")

    async def stop(self) -> None:
        """Stop observers, writes and processes, and remove the database, whatever state they are in."""
        self.cancel_tasks()
        try:
            await self.workload.abort()
            await self.watcher.stop()
        finally:
            self.record_unexpected_exits({name: server.process for name, server in self.servers.items()})
            problems = self._kill_all()
            self.recorder.flush()
        if problems:
            raise problems[0]

    def _kill_all(self) -> list[Exception]:
        problems: list[Exception] = []
        for end in (*(server.process.kill for server in self.servers.values()), self.postgres.end):
            try:
                end()
            except (ProcessError, OSError) as error:
                problems.append(error)
        return problems

    # -- conditions --------------------------------------------------------------------------------------------

    async def leader(self, wanted: str | None = None, *, timeout: float | None = None) -> str:
        """Wait until exactly one running server is the leader (``wanted``, if given) and return its name."""
        self.doing("waiting for a leader")

        def led() -> bool:
            leaders = self.watcher.leaders()
            return len(leaders) == 1 and wanted in (None, leaders[0].node_id)

        deadline = self.plan.recovery_deadline_s if timeout is None else timeout
        await self.watcher.until(led, timeout=deadline, what=f"{wanted or 'one server'} is the leader")
        (status,) = self.watcher.leaders()
        number = self.servers[status.node_id].number
        self.record(LeaderSeen, node=status.node_id, member=number, term=status.epoch_number or 0)
        return status.node_id

    async def quorum(self, name: str, wanted: str, *, timeout: float) -> tuple[bytes, int, bool]:
        """Poll a server until its quorum health is ``wanted`` or the timeout expires.

        Returns the last response body, the time in ns, and whether the state was reached.
        """
        server = self.servers[name]
        api = ServerApi(server.host, server.port)
        deadline = time.monotonic() + timeout
        body, came = b"{}", False
        try:
            while not came and time.monotonic() < deadline:
                with contextlib.suppress(AttemptFailed):
                    quorum, body = await api.quorum(timeout=2.0)
                    came = quorum.quorum_health == wanted
                if not came:
                    await asyncio.sleep(_POLL_S)
        finally:
            api.close()
        return body, time.monotonic_ns(), came

    # -- trials and faults -------------------------------------------------------------------------------------

    async def begin_trial(self, leader: str) -> None:
        """Begin the next trial on a healthy cluster. Writes from now on belong to that trial."""
        self.trial += 1
        await self.workload.begin_trial(self.trial)
        latest = self.watcher.latest.get(leader)
        epoch = (latest[1].epoch_number or 0) if latest is not None else 0
        member = self.servers[leader].number
        self.record(TrialBegan, leader=leader, leader_member=member, term=epoch)
        self.doing("writing")
        await self.traffic(self.plan.min_traffic)

    def signal_server(self, name: str, signum: signal.Signals, fault: str) -> int:
        """Send a terminating signal to a server and record the fault. Returns the monotonic time just before, in ns."""
        process = self.servers[name].process
        self.ended_pids.add(process.pid)
        at_ns = time.monotonic_ns()
        process.signal(signum)
        self.record(FaultInjected, at_ns=at_ns, fault=fault, nodes=(name,))
        return at_ns

    async def record_exit(self, name: str, signum: signal.Signals, fault: str) -> bool:
        """Wait for a signalled server to exit, record its exit status as proof, and return whether the fault landed."""
        process = self.servers[name].process
        try:
            status = await process.wait_async(END_DEADLINE_S)
        except ProcessError:
            process.kill()
            text = f"{name} (process {process.pid}) ignored {signum.name} for {END_DEADLINE_S:g} s"
            self.record_proof(fault, landed=False, evidence=text)
            return False
        self.record(ProcessEnded, node=name, pid=process.pid, status=status)
        landed = status == -signum if signum is signal.SIGKILL else True
        cause = signal.Signals(-status).name if status < 0 else f"exit status {status}"
        text = f"waitpid: {name} (process {process.pid}) ended by {cause} after {signum.name}; {self._state(name)}"
        self.record_proof(fault, landed, text)
        return landed

    def _state(self, name: str) -> str:
        return f"/proc state {self.servers[name].process.proc_state()}"

    async def stop_postgres(self, mode: StopMode, fault: str) -> int:
        """Stop PostgreSQL and record the fault. Returns the monotonic time just before the fault, in ns.

        The proof of the fault is that the process exited and that its port refuses connections.
        """
        postgres = self.postgres
        pid = postgres.process.pid
        at_ns = self.record_fault(fault, POSTGRES)
        status = await postgres.stop(mode)
        self.record(ProcessEnded, node=POSTGRES, pid=pid, status=status)
        answers = await self._postgres_answers()
        text = f"waitpid: postgres (process {pid}) exited with status {status} after {mode.value.name}; port "
        text += f"{postgres.port} {'still accepts connections' if answers else 'refuses connections'}"
        self.record_proof(fault, not answers, text)
        return at_ns

    async def _postgres_answers(self) -> bool:
        try:
            (await self.postgres.connect(timeout=1.0)).terminate()
        except NotReady:
            return False
        return True

    async def restart_postgres(self) -> None:
        """Restart PostgreSQL on the same data directory."""
        old = self.postgres.process.pid
        pid = await self.postgres.start()
        self.record(NodeRestarted, node=POSTGRES, old_pid=old, new_pid=pid)

    async def end_trial(self, *, ok: bool = True) -> None:
        """End the trial: let some writes through, then close the window in which outages are attributed to the
        fault.
        """
        await self.traffic(AFTERMATH_OPS)
        self.record(WindowClosed)
        epoch = max((status.epoch_number or 0 for status in self.watcher.leaders()), default=0)
        self.record(CaughtUp, ok=ok, revision=epoch, waited_ms=0.0)

    # -- operator commands -------------------------------------------------------------------------------------

    async def plasma(self, *arguments: str) -> str:
        """Run `plasma` and return a transcript with the command, its output and its exit status."""
        self._programs += 1
        output = self._data / f"program-{self._programs}.out"
        env = {**self.postgres.environment(), "COLUMNS": "100", "NO_COLOR": "1"}
        child = ManagedProcess(" ".join(arguments), [*PLASMA, *arguments], log_path=output, env=env)
        status = await child.run(_CLI_TIMEOUT_S)
        printed = output.read_text(errors="replace").rstrip("\n")
        return f"$ plasma {' '.join(arguments)}\n{printed}\nexit status {status}\n"

    async def ha_status(self, name: str) -> str:
        """Return the transcripts of `plasma ha status` for one server, as a table and as JSON."""
        asked = "ha", "status", "--server", self.servers[name].url
        return await self.plasma(*asked) + await self.plasma(*asked, "-o", "json")

    # -- read-back ---------------------------------------------------------------------------------------------

    async def finish(self) -> None:
        """Stop the writers and read their keys back from PostgreSQL."""
        self.doing("reading back")
        await self.workload.stop()
        self.trial = 0
        if self.workload.skipped_turns:
            self.note(f"{self.workload.skipped_turns} scheduled writes were skipped because the lab fell behind")
        began_ns = time.monotonic_ns()
        nodes: dict[str, list[KeyRecord]] = {}
        missing: dict[str, str] = {}
        try:
            rows = await self.postgres.fetch(_LEDGER, KEY_PREFIX, timeout=20.0)
            nodes[POSTGRES] = [KeyRecord(key, value, epoch, epoch, version) for key, value, epoch, version in rows]
        except NotReady as error:
            missing[POSTGRES] = str(error)
        self.recorder.reading(Reading("final", KEY_PREFIX, 0, began_ns, nodes, missing))
