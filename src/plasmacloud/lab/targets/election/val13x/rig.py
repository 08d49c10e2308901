"""The VAL13X rig: the election rig plus a partitionable network, a standby and contended keys.

Each election server has its own host, and the lab reaches each host through a loopback port that partitions do not
affect. Both databases share a host, so a partition separates a server from both.
"""

import asyncio
import contextlib
import signal
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.faults.pause import prove_frozen, thaw
from plasmacloud.lab.targets.election.api import HEALTHY, ServerApi
from plasmacloud.lab.targets.election.contended_keys import ContendedKeys, Put, put
from plasmacloud.lab.targets.election.rig import END_DEADLINE_S, ElectionRig
from plasmacloud.lab.targets.election.servers import ElectionServer
from plasmacloud.lab.targets.election.val13x import names
from plasmacloud.lab.targets.election.val13x.observations import AnyFact, Followed, QuorumReport, StaleAttempt
from plasmacloud.postgres import PostgresError, PostgresServer
from plasmacloud.sandbox.disks.power_cuts import PowerCuts, describe
from plasmacloud.sandbox.network import DirectedLink, Network
from plasmacloud.verify.events import FaultInjected, NodeStarted, ProcessEnded
from plasmacloud.verify.history import Outcome

_POLL_S = 0.02
STALE_PREFIX = "stale."
MIN_SYNC = "--min-sync-replicas"


class Val13xRig(ElectionRig):
    """An `ElectionRig` in which ``postgres`` is the current primary and ``standby`` is the other database.

    ``network`` must already be open.
    """

    def __init__(
        self,
        plan: ScenarioPlan,
        recorder: Recorder,
        databases: tuple[PostgresServer, PostgresServer],
        servers: Sequence[ElectionServer],
        data: Path,
        network: Network,
    ) -> None:
        super().__init__(plan, recorder, databases[0], servers, data)
        self.standby = databases[1]
        self.network = network
        self.min_sync = 0
        addresses = {server.name: (server.host, server.port) for server in servers}
        self.contended = ContendedKeys(addresses, recorder, plan, self._worth_asking)
        self.also: list[ManagedProcess] = []
        """Additional processes that scenarios started. They are killed when the rig stops."""
        self._frozen_ns: dict[str, int] = {}
        self._attempts = 0
        self._power_cuts = PowerCuts(recorder.directory / LOGS)

    # -- start and stop ----------------------------------------------------------------------------------------

    async def start_all(self) -> None:
        """Start the network, the database, both servers and all workloads."""
        await self.network.start()
        if set(self.plan.options["scenarios"].split()) & set(names.CUT_POWER):
            self._power_cuts.enable()
            for database in (self.postgres, self.standby):
                database.wrapper = self._power_cuts.inside(database.name, database.data_dir)
                database.process.pass_fds = self._power_cuts.pass_fds
        await self.start_postgres()
        self.note(f"network: {self.network.kind}; {self.plan.options['network_why'] or 'the preferred mechanism'}")
        for name in self.servers:
            self.start_server(name)
            await self.answering(name)
        await self.leader()
        self.workload.start()
        self.contended.start()

    async def finish(self) -> None:
        """Stop the workloads and read the keys back from the database."""
        await self.contended.stop()
        await super().finish()

    async def stop(self) -> None:
        """Extend `ElectionRig.stop` to the standby, the network and the processes that scenarios started."""
        try:
            await self.contended.abort()
            for name in list(self._frozen_ns):
                with contextlib.suppress(ProcessError):
                    self.servers[name].process.signal(signal.SIGCONT)
            await super().stop()
        finally:
            for process in self.also:
                process.kill()
            self.standby.end()
            self._power_cuts.close()
            self.network.close()

    def observe(self, fact: AnyFact) -> None:
        self.recorder.append(names.FACTS, fact)

    async def begin_trial(self, leader: str) -> None:
        await super().begin_trial(leader)
        self.contended.trial = self.trial

    def other(self, name: str) -> str:
        (other,) = (each for each in self.servers if each != name)
        return other

    def _worth_asking(self, name: str) -> bool:
        """Return whether the server is running and either responds or has been frozen by the lab."""
        return self.servers[name].running and (name in self.watcher.latest or name in self._frozen_ns)

    # -- servers -----------------------------------------------------------------------------------------------

    async def retire(self, name: str) -> None:
        """Stop a server gracefully, without recording a fault."""
        process = self.servers[name].process
        self.ended_pids.add(process.pid)
        process.signal(signal.SIGTERM)
        status = await process.wait_async(END_DEADLINE_S)
        self.record(ProcessEnded, node=name, pid=process.pid, status=status)

    async def demand_sync(self, count: int) -> None:
        """Restart both servers with ``--min-sync-replicas`` set to ``count``, unless it already is."""
        if count == self.min_sync:
            return
        for server in self.servers.values():
            argv = server.process.argv
            argv[argv.index(MIN_SYNC) + 1] = str(count)
        await self.restart_servers()
        self.min_sync = count

    async def restart_servers(self) -> None:
        """Gracefully restart both servers, the leader last."""
        leader = await self.leader()
        for name in (self.other(leader), leader):
            await self.retire(name)
            self.start_server(name)
            await self.answering(name)
        await self.leader()

    async def served(self, after_ns: int) -> bool:
        """Wait until a write sent after ``after_ns`` is acknowledged. For trials that have already resumed once."""
        return await self.workload.wait(
            lambda: self.workload.newest_invoke_acknowledged_ns > after_ns, timeout=self.plan.recovery_deadline_s
        )

    async def quorums(self, wanted: str, timeout: float, *, since_ns: int) -> None:
        """Poll every server until it reports quorum health ``wanted``. The result is recorded even on timeout."""
        asked = [name for name, server in self.servers.items() if server.running]
        await asyncio.gather(*(self._quorum_of(name, wanted, timeout, since_ns) for name in asked))

    async def _quorum_of(self, name: str, wanted: str, timeout: float, since_ns: int) -> None:
        server = self.servers[name]
        api = ServerApi(server.host, server.port)
        deadline = time.monotonic() + timeout
        health, ready = "", False
        try:
            while health != wanted and time.monotonic() < deadline:
                try:
                    quorum, _ = await api.quorum(timeout=2.0)
                    health, ready = quorum.quorum_health, quorum.write_ready
                except AttemptFailed as error:
                    health = f"no answer: {error}"
                if health != wanted:
                    await asyncio.sleep(_POLL_S)
        finally:
            api.close()
        after_ms = (time.monotonic_ns() - since_ns) / 1e6
        self.observe(
            QuorumReport(
                at_ns=time.monotonic_ns(),
                trial=self.trial,
                server=name,
                wanted=wanted,
                health=health,
                write_ready=ready,
                after_ms=round(after_ms, 1),
            )
        )

    async def healthy(self, since_ns: int) -> None:
        """Wait until both servers report a healthy quorum, and record what they report."""
        await self.quorums(HEALTHY, self.plan.recovery_deadline_s, since_ns=since_ns)

    async def follows(self, name: str, since_ns: int, *, timeout: float = 10.0) -> None:
        """Wait until a former leader reports another server as the leader. The result is recorded even on timeout."""

        def led_by() -> str:
            latest = self.watcher.latest.get(name)
            if latest is None or latest[0] < since_ns or latest[1].leads:
                return ""
            return latest[1].leader_id if latest[1].leader_id != name else ""

        timeout = self.plan.allowing_stalls(timeout)
        with contextlib.suppress(WaitTimeout):
            await self.watcher.until(lambda: bool(led_by()), timeout=timeout, what=f"{name} follows the new leader")
        now_ns = time.monotonic_ns()
        after_ms = round((now_ns - since_ns) / 1e6, 1)
        self.observe(Followed(at_ns=now_ns, trial=self.trial, server=name, leader=led_by(), after_ms=after_ms))

    # -- faults ------------------------------------------------------------------------------------------------

    async def freeze(self, name: str) -> int:
        """Send SIGSTOP and record the thread states as proof. Returns the time just before the signal, in ns."""
        process = self.servers[name].process
        at_ns = self.record_fault(names.FREEZE, name)
        process.signal(signal.SIGSTOP)
        self._frozen_ns[name] = at_ns
        await prove_frozen(self, names.FREEZE, name, process)
        return at_ns

    async def thaw(self, name: str) -> int:
        """Send SIGCONT and return the time just before the signal, in ns."""
        return await thaw(self, name, self.servers[name].process, self._frozen_ns.pop(name))

    async def cut(self, name: str, ways: Iterable[DirectedLink]) -> int:
        """Cut the given network paths and return the time just before, in ns. `heal` records the proof."""
        at_ns = self.record_fault(names.CUT, name)
        await self.network.cut(ways)
        return at_ns

    async def heal(self) -> int:
        """Record the packet counters as proof, heal the partition, and return the time just before healing, in ns."""
        landed, text = await self.network.proof()
        self.record_proof(names.CUT, landed, text)
        at_ns = time.monotonic_ns()
        await self.network.heal()
        self.note("the partition was healed")
        return at_ns

    async def kill_database(self, database: PostgresServer, fault: str) -> int:
        """Kill a postmaster and drop the database's unsynced writes, as a power cut does.

        The proof is the postmaster's exit status and that its port refuses connections.
        """
        pid = database.process.pid
        at_ns = self.record_fault(fault, database.name)
        status = await database.kill()
        self.record(ProcessEnded, node=database.name, pid=pid, status=status)
        dropped = await self._power_cuts.drop_unsynced(database.name)
        self.record_dropped(database.name, dropped)
        answers = await _answers(database)
        text = f"waitpid: {database.name} (process {pid}) exited with status {status} after SIGKILL; port "
        text += f"{database.port} {'still accepts' if answers else 'refuses'} connections; {describe(dropped)}"
        self.record_proof(fault, status == -signal.SIGKILL and not answers, text)
        return at_ns

    async def start_database(self, database: PostgresServer) -> None:
        """Start a database other than the one that `start_postgres` starts."""
        pid = await database.start()
        self.record(NodeStarted, node=database.name, pid=pid, incarnation=1)

    def record_overtaking(self, at_ns: int, leader: str) -> None:
        """Record that the epoch is about to be raised without the leader's knowledge."""
        self.record(FaultInjected, at_ns=at_ns, fault=names.OVERTAKE, nodes=(leader,))

    def record_epoch_raise(self, epoch: str, stored: list[tuple[int, int]]) -> None:
        """Record proof that the epoch was raised.

        ``stored`` has the (timeline, number) rows of ``leadership_state``.
        """
        timeline, number = map(int, epoch.split("."))
        text = f"leadership_state has {stored} after the epoch was raised to {epoch}"
        self.record_proof(names.OVERTAKE, stored >= [(timeline, number)], text)

    # -- attempts ----------------------------------------------------------------------------------------------

    async def attempt(self, name: str, epoch: str, api: ServerApi, *, timeout: float, current: bool = False) -> Put:
        """Attempt one write through a server that was the leader of ``epoch``, and record the result."""
        done = await put(api, self.stale_key(), "stale", timeout=timeout)
        self.tried("server", name, epoch, done, current=current)
        return done

    def tried(self, via: str, target: str, epoch: str, done: Put, *, current: bool = False) -> None:
        """Record a write attempt."""
        self.observe(
            StaleAttempt(
                at_ns=time.monotonic_ns(),
                trial=self.trial,
                via=via,
                target=target,
                epoch=epoch,
                outcome=done.outcome,
                kind=done.kind,
                accepted=done.epoch if done.outcome is Outcome.OK else "",
                said=done.said,
                current=current,
            )
        )

    def stale_key(self) -> str:
        """Return a key that has not been written yet."""
        self._attempts += 1
        return f"{STALE_PREFIX}{self.trial:04d}.{self._attempts:04d}"

    def epoch_of(self, name: str) -> str:
        """Return the epoch (TIMELINE.NUMBER) that a server last reported. Raises `WaitTimeout` if there is none."""
        latest = self.watcher.latest.get(name)
        if latest is None or not latest[1].epoch:
            raise WaitTimeout(f"{name} has not reported an epoch")
        return latest[1].epoch

    async def leader_after(self, epoch: str) -> None:
        """Wait until a server is the leader of an epoch newer than ``epoch``. Raises `WaitTimeout`."""
        number = int(epoch.rpartition(".")[2])
        await self.watcher.until(
            lambda: any((status.epoch_number or 0) > number for status in self.watcher.leaders()),
            timeout=self.plan.recovery_deadline_s,
            what=f"a server is the leader of an epoch after {epoch}",
        )

    # -- recovery ----------------------------------------------------------------------------------------------

    async def restore(self) -> None:
        """Undo all faults and restart the servers after an aborted scenario. Raises `WaitTimeout`."""
        self.doing("restoring the cluster")
        for name in list(self._frozen_ns):
            await self.thaw(name)
        await self.network.heal()
        if not self.postgres.running:
            await self.postgres.start()
        if self.min_sync and not self.standby.running and self.standby.data_dir.exists():
            await self.standby.start()
        for name, server in self.servers.items():
            self.ended_pids.add(server.process.pid)
            server.process.kill()
            self.start_server(name)
            await self.answering(name)
        await self.leader()


async def _answers(database: PostgresServer) -> bool:
    try:
        (await database.connect(timeout=1.0)).terminate()
    except PostgresError:
        return False
    return True
