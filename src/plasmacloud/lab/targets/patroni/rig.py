"""The Patroni rig: a three-member store, three Patroni nodes, clients that insert rows, and a status poller."""

import asyncio
import random
import secrets
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.lab.engine.base_rig import BaseRig
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.targets.patroni.node import HOST, SCOPE, NodePlan, PatroniNode
from plasmacloud.lab.targets.patroni.observations import Primaries
from plasmacloud.lab.targets.patroni.programs import INSTALL, find_patroni
from plasmacloud.lab.targets.patroni.workload import CREATE, KEY_PREFIX, READ, RowWriters
from plasmacloud.lab.targets.stores import STORES, wait_for_leader
from plasmacloud.postgres import find_usable
from plasmacloud.postgres.errors import PostgresError
from plasmacloud.postgres.sessions import ask, command, open_session
from plasmacloud.sandbox.network.pid_namespace import kill_all
from plasmacloud.verify.events import CaughtUp, LeaderSeen, NodeStarted, TrialBegan
from plasmacloud.verify.observations import KeyRecord, Reading

STORE = "store"
BOOTSTRAP_S = 120.0
_STORE_S = 30.0
_CONTROL_S = 60.0
_READ_S = 20.0


class PatroniRig(BaseRig):
    """Runs a Patroni cluster under load. Nothing runs until `start_all` is called."""

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> None:
        super().__init__(plan, recorder)
        patroni = find_patroni()
        if patroni is None:
            raise ConfigError("Patroni is not installed", hint=INSTALL)
        self.patroni = patroni
        self.rng = random.Random(f"{plan.seed}/{plan.scenario}")
        logs = recorder.directory / LOGS
        self.store = Cluster(STORES[plan.options[STORE]], 3, data / STORE, logs, cuts_power=True)
        self.power_cuts = self.store.power_cuts
        endpoints = [str(self.store[name].spec.client) for name in self.store.names]
        binaries = find_usable()
        password = secrets.token_urlsafe(24)
        ports = free_ports(2 * plan.nodes, HOST)
        names = [f"p{number}" for number in range(1, plan.nodes + 1)]
        self.nodes = {
            name: PatroniNode(
                NodePlan(name, ports[2 * at], ports[2 * at + 1], data.absolute() / name, password),
                patroni,
                binaries,
                endpoints,
                logs / f"{name}.log",
                self.power_cuts,
            )
            for at, name in enumerate(names)
        }
        self.passfile = data / "pgpass"
        self.passfile.touch(mode=0o600)
        self.passfile.write_text(f"*:*:*:*:{password}\n")
        urls = {name: node.url for name, node in self.nodes.items()}
        self.workload: RowWriters = RowWriters(urls, self.passfile, recorder, plan)
        self.primaries = Primaries(urls, self.passfile, recorder)
        self._data = data
        self._commands = 0

    # -- start and stop ----------------------------------------------------------------------------------------

    async def start_all(self) -> None:
        """Start the store and all nodes, wait until two replicas stream from a primary, and start the clients."""
        self._tasks.append(asyncio.create_task(self.watch_stalls()))
        self.doing("starting the store")
        for name in self.store.names:
            self.start_member(name)
        await self.store_leader()
        self.doing("bootstrapping PostgreSQL")
        self.primaries.start()
        for name in self.nodes:
            self.start_node(name)
        began_ns = time.monotonic_ns()
        await self.settled(timeout=BOOTSTRAP_S)
        self.note(f"bootstrapped in {(time.monotonic_ns() - began_ns) / 1e9:.1f} s")
        await self._on_primary(CREATE)
        self.workload.start()

    def start_member(self, name: str) -> int:
        pid = self.store[name].start()
        self.record(NodeStarted, node=name, pid=pid, incarnation=self.store[name].incarnation)
        return pid

    def start_node(self, name: str) -> int:
        pid = self.nodes[name].start()
        self.record(NodeStarted, node=name, pid=pid, incarnation=self.nodes[name].starts)
        return pid

    async def stop(self) -> None:
        """Stop observers, clients and processes, whatever state they are in."""
        self.cancel_tasks()
        try:
            await self.workload.abort()
            await self.primaries.stop()
        finally:
            self.record_unexpected_exits({name: node.process for name, node in self.nodes.items()})
            self.record_unexpected_exits(self.store.processes())
            for node in self.nodes.values():
                if node.process.running:
                    with suppress(PlasmaError):
                        await kill_all(node.process)
                node.process.kill()
            self.store.kill_all()
            self.recorder.flush()

    # -- conditions --------------------------------------------------------------------------------------------

    async def store_leader(self) -> str:
        """Wait for the store to have a leader and return its name. Raises `WaitTimeout`."""
        return (await wait_for_leader(self.store, _STORE_S))[0]

    async def settled(self, *, timeout: float | None = None) -> str:
        """Wait until all replicas stream from one primary, and return its name."""
        self.doing("waiting until all replicas stream from one primary")
        within = self.plan.recovery_deadline_s if timeout is None else timeout
        await self.primaries.until(self.primaries.settled, timeout=within, what="all replicas stream from one primary")
        return self._seen()

    async def promoted(self, old: str) -> str:
        """Wait until a node other than ``old`` is the primary, and return its name."""
        self.doing("waiting for a new primary")

        def another() -> bool:
            primary = self.primaries.primary()
            return primary is not None and primary.node != old

        what = f"a node other than {old} is the primary"
        await self.primaries.until(another, timeout=self.plan.recovery_deadline_s, what=what)
        return self._seen()

    def _seen(self) -> str:
        primary = self.primaries.primary()
        assert primary is not None
        self.record(LeaderSeen, node=primary.node, member=primary.member, term=primary.term)
        return primary.node

    # -- trials ------------------------------------------------------------------------------------------------

    async def begin_trial(self, number: int) -> str:
        """Wait for a healthy cluster, attribute new rows to trial ``number``, and return the primary."""
        name = await self.settled()
        primary = self.primaries.latest[name]
        await self.workload.begin_trial(number)
        self.trial = self.progress.trial = number
        self.record(TrialBegan, leader=name, leader_member=primary.member, term=primary.term)
        self.doing("writing")
        await self.traffic(self.plan.min_traffic + 10)
        return name

    async def end_trial(self) -> None:
        """Wait until every node has caught up. Rows written meanwhile belong to no trial."""
        await self.workload.begin_trial(0)
        began_ns = time.monotonic_ns()
        name = await self.settled()
        position = self.primaries.latest[name].revision
        await self._replayed(position)
        waited_ms = (time.monotonic_ns() - began_ns) / 1e6
        self.record(CaughtUp, ok=True, revision=position, waited_ms=waited_ms)
        self.recorder.flush()

    async def _replayed(self, position: int) -> None:
        """Wait until every node has replayed the WAL up to ``position``."""
        latest, everybody = self.primaries.latest, self.nodes.keys()
        await self.primaries.until(
            lambda: latest.keys() == everybody and all(sample.revision >= position for sample in latest.values()),
            timeout=self.plan.recovery_deadline_s,
            what="every replica has replayed the primary's WAL",
        )

    async def patronictl(self, *words: str) -> tuple[int, str]:
        """Run patronictl and return its exit status and output."""
        self._commands += 1
        node = next(node for node in self.nodes.values() if node.process.running)
        log = self._data / f"patronictl-{self._commands}.out"
        argv = [self.patroni.control, "-c", str(node.file), *words]
        child = ManagedProcess("patronictl", argv, log_path=log, env=node.environment)
        status = await child.run(_CONTROL_S)
        printed = log.read_text(errors="replace").strip()
        self.note(f"$ patronictl {' '.join(words)}\n{printed}\nexit status {status}")
        return status, printed

    async def switch_to(self, old: str, new: str) -> tuple[int, str]:
        """Request a switchover with patronictl."""
        return await self.patronictl("switchover", SCOPE, "--leader", old, "--candidate", new, "--force")

    # -- read-back ---------------------------------------------------------------------------------------------

    async def finish(self) -> None:
        """Stop the writers, wait for replication, and read the rows back from every node."""
        await self.workload.stop()
        self.trial = 0
        name = await self.settled()
        ((position,),) = await self._ask(name, "SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), '0/0')::bigint")
        await self._replayed(int(str(position)))
        self.doing("reading back")
        began_ns = time.monotonic_ns()
        nodes: dict[str, list[KeyRecord]] = {}
        missing: dict[str, str] = {}
        for node in self.nodes:
            try:
                rows = await self._ask(node, READ)
                nodes[node] = [KeyRecord(str(key), str(value), rev, rev, 1) for key, value, rev in rows]  # type: ignore[arg-type]
            except PostgresError as error:
                missing[node] = str(error)
        self.recorder.reading(Reading("final", KEY_PREFIX, 0, began_ns, nodes, missing))

    async def _ask(self, node: str, sql: str) -> Sequence[tuple[object, ...]]:
        session = await open_session(self.nodes[node].url, timeout=_READ_S, passfile=str(self.passfile))
        try:
            return await ask(session, sql, timeout=_READ_S)
        finally:
            session.terminate()

    async def _on_primary(self, sql: str) -> None:
        primary = self.primaries.primary()
        assert primary is not None
        session = await open_session(self.nodes[primary.node].url, timeout=_READ_S, passfile=str(self.passfile))
        try:
            await command(session, sql, timeout=_READ_S)
        finally:
            session.terminate()
