"""The supervisor of `plasma server`, which starts, monitors and stops this machine's roles.

`policy` makes the decisions, and this module manages the processes. The supervisor may die at any time: the roles and
their guests keep running, and the next supervisor adopts them.
"""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import IO

import msgspec

from plasmacloud import __version__
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.files.durable_file import create_directory_durably
from plasmacloud.base.logging import get_logger
from plasmacloud.base.memory.oom_score import PROTECTED, set_oom_score
from plasmacloud.base.restart_policy import describe_ending
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.supervised import supervised
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.units import format_duration
from plasmacloud.base.waiting import until_tick_s, wait_for_event
from plasmacloud.cluster.supervisor import liveness
from plasmacloud.cluster.supervisor.halt import Stage, read_halt
from plasmacloud.cluster.supervisor.log_files import last_error, rotate_log
from plasmacloud.cluster.supervisor.machine_state import (
    FILE,
    OWN_LOCK,
    MachineState,
    RoleReport,
    read_state,
    write_state,
)
from plasmacloud.cluster.supervisor.policy import Kill, RoleState, Start, Stop, Supervision
from plasmacloud.cluster.supervisor.readiness import Probe
from plasmacloud.cluster.supervisor.release_switch import ReleaseSwitch
from plasmacloud.cluster.supervisor.releases import Release, release_in_force
from plasmacloud.cluster.supervisor.role_process import RoleProcess
from plasmacloud.cluster.supervisor.stop_rule import EVERYTHING, FOR_SLOW_GUESTS
from plasmacloud.cluster.supervisor.supervisor_locks import DOWN, lock_exclusively, read_hold
from plasmacloud.common.http_api.http_client import reusing_connections

_LOOK_S = 0.2
_IDLE_LOOK_S = 0.5
_TEST_S = 0.3
_TEST_READY_S = 10.0
_TRIM_S = 10.0
_LEAST_PEER_WAIT_S = 90.0
_EXTEND_EVERY_S = 1.0
SLOW_GUESTS_S = 1500.0
"""The longest time for which a keeper waits for its guests to migrate or shut down."""

log = get_logger("server")


class Role(msgspec.Struct, frozen=True, kw_only=True):
    """A server that this machine runs.

    ``argv`` is its command line, and ``environment`` carries secrets that must not appear there. ``metrics`` is the URL
    of its metrics, if any. ``has_guests`` means that stopping it stops VMs. ``trial_flags`` are added while a release
    is on trial, to keep a rollback possible. ``wrapper`` is a command that executes ``argv`` in its own process.
    ``needs_time`` asks the stopping role whether its stop timeout should be extended. A process that was started
    with ``equivalent_argv`` needs no restart. The OOM killer spares a role that ``is_essential`` for running guests.
    """

    name: str
    argv: tuple[str, ...]
    test: Probe
    stops_within_s: float = 10.0
    environment: Mapping[str, str] = {}
    metrics: str = ""
    has_guests: bool = False
    trial_flags: tuple[str, ...] = ()
    wrapper: tuple[str, ...] = ()
    equivalent_argv: tuple[str, ...] = ()
    needs_time: Callable[[], Awaitable[bool]] | None = None
    liveness_probe: liveness.Liveness | None = None
    is_essential: bool = False
    is_idle: Callable[[], Awaitable[bool]] | None = None
    """Asks a role that ``has_guests`` whether it has none at the moment."""

    def command(self, release: Release) -> tuple[str, ...]:
        """Return ``argv`` with the interpreter and trial flags of the given release."""
        python = release.python if release.environment else self.argv[0]
        return python, *self.argv[1:], *(self.trial_flags if release.on_trial else ())

    def is_current(self, process: RoleProcess, release: Release) -> bool:
        """Return whether a running process has this role's configuration."""
        variants = [msgspec.structs.replace(self, argv=argv) for argv in (self.argv, self.equivalent_argv) if argv]
        return any(process.was_started_with(role.command(release), role.environment) for role in variants)


class Supervisor:
    """Runs the roles of one machine.

    ``read`` returns the currently configured roles, or raises `ConfigError`. ``directory`` holds the state files and is
    locked by one supervisor. ``log_bytes`` limits each role's log; with 0, roles inherit this process's output, such as
    the journal. ``peers`` yields, during a shutdown, the roles that other machines still need. ``switch`` makes
    this process follow its roles to another release.
    """

    def __init__(
        self,
        name: str,
        read: Callable[[], Sequence[Role]],
        directory: Path,
        *,
        log_bytes: int,
        peers: Callable[[], AsyncIterator[frozenset[str]]] | None = None,
        switch: ReleaseSwitch | None = None,
    ) -> None:
        self._switch = switch
        self._peers = peers
        self._peer_wait: asyncio.Task[None] | None = None
        self._stage = Stage.RUNNING
        self._name = name
        self._read = read
        self._directory = directory
        self._log_bytes = log_bytes
        self._roles: dict[str, Role] = {}
        self._processes: dict[str, RoleProcess] = {}
        self._leaving: list[RoleProcess] = []  # processes of roles removed from the configuration
        self._changed: set[str] = set()  # roles being restarted with new flags
        self._supervision = Supervision({})
        self._tests: list[asyncio.Task[None]] = []
        self._wake = asyncio.Event()
        self._started: dict[str, asyncio.Event] = {}  # by role: set when it gets a new process
        self._release = Release()  # the release that the roles are running
        self._ending = False
        self._stop_extended = False
        self._written: MachineState | None = None

    async def run(self, when_ready: Callable[[], Awaitable[None]] | None = None) -> None:
        """Supervise the roles until a stop signal arrives and all have exited. Raises `ConfigError`.

        A second stop signal kills the remaining roles, and SIGUSR1 reloads the configuration. ``when_ready`` is called
        once, when all roles are first ready.
        """
        roles = self._read()
        earlier = read_state(self._directory)
        lock = self._take_directory()
        stop_on_signals(self._stop, again=self._kill_all, log=log)
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, self._reload)
        trimming = asyncio.create_task(self._trim_logs())
        first = None
        try:
            self._release = earlier.release if earlier is not None else self._wanted_release()
            self._adopt(roles)
            if earlier is not None and earlier.program != __version__:
                await self._apply_own_flags()
            while self._leaving or not (self._ending and self._supervision.done):
                self._follow_release()
                self._follow_halt()
                self._turn(_now())
                if first is None and when_ready is not None and self._supervision.ready:
                    first = asyncio.create_task(_say(when_ready))
                try:
                    async with asyncio.timeout(until_tick_s(_IDLE_LOOK_S) if self._is_idle else _LOOK_S):
                        await self._wake.wait()
                except TimeoutError:
                    pass
                self._wake.clear()
            self._publish()
        finally:
            tasks = [*self._tests, trimming, *filter(None, [first, self._peer_wait])]
            await cancel_all(*tasks)
            lock.close()
        log.info("stopped")

    @property
    def _is_idle(self) -> bool:
        return self._supervision.ready and not self._supervision.stopping

    def _take_directory(self) -> IO[bytes]:
        """Lock the state directory, and return the lock file to hold until exit. Raises `ConfigError`."""
        try:
            create_directory_durably(self._directory, mode=0o700)
            if self._log_bytes:
                (self._directory / "log").mkdir(exist_ok=True)
            lock = (self._directory / OWN_LOCK).open("ab")
        except OSError as error:
            raise ConfigError(f"cannot use {error.filename or self._directory}: {error.strerror}") from error
        try:
            lock_exclusively(lock)
        except BlockingIOError:
            lock.close()
            hint = "run one `plasma server` per machine, each with its own --config"
            raise ConfigError(f"`plasma server` is already running in {self._directory}", hint=hint) from None
        (self._directory / FILE).unlink(missing_ok=True)  # stale state from an earlier supervisor
        return lock

    # -- role configuration -------------------------------------------------------------------------------------------

    def _adopt(self, roles: Sequence[Role]) -> None:
        """Adopt the processes that an earlier supervisor started."""
        names = [file.stem for file in self._directory.glob("*.lock") if file.name != OWN_LOCK]
        left = {name: self._process(name) for name in names}
        self._processes = {name: process for name, process in left.items() if process.adopt()}
        for name, process in self._processes.items():
            log.info("adopted running role", role=name, process=process.pid)
        self._take_roles(roles)

    def _reload(self) -> None:
        """Apply configuration changes. A role with guests keeps its old flags, because a restart would stop them."""
        if self._supervision.stopping:
            return
        try:
            self._take_roles(self._read())
        except ConfigError as error:
            log.error("configuration is invalid; keeping the previous one", reason=str(error))
            return
        log.info("configuration reloaded")
        self._restart_changed()

    async def _apply_own_flags(self) -> None:
        """Restart the adopted roles of this release that a supervisor of another release has given other flags."""
        if (wanted := self._wanted_release()).environment == self._release.environment:
            self._release = wanted
            self._restart_changed([it.name for it in self._roles.values() if it.is_idle and await it.is_idle()])

    def _wanted_release(self) -> Release:
        return self._switch.wanted() if self._switch is not None else release_in_force(self._directory)

    def _follow_release(self) -> None:
        """When the release changes, stop all roles, and execute that release to start them again."""
        if self._ending:
            return
        wanted = self._wanted_release()
        if self._supervision.done:
            if self._switch is not None:
                self._switch.enter(wanted)
            self._release = wanted
            self._take_roles([*self._roles.values()])
        elif self._supervision.stopping or wanted == self._release:
            return
        elif wanted.environment != self._release.environment:
            log.info("restarting all roles with another release", python=wanted.python, on_trial=wanted.on_trial)
            self._supervision.stop()
        else:
            self._release = wanted
            self._restart_changed()

    def _follow_halt(self) -> None:
        """Stop the roles that `plasma cluster shutdown` names, and start them again when it no longer does."""
        stage = read_halt(self._directory, os.getpid()).stage
        if stage is not self._stage and not self._supervision.stopping:
            if stage is Stage.RUNNING:
                if any(self._supervision.runs(name) for name in self._supervision.halted):
                    return  # finish stopping first
                self._take_roles([*self._roles.values()])
            log.info("cluster shutdown stage changed", stage=stage.value)
            self._stage = stage
        self._supervision.halted = [name for name in self._roles if self._stage.stops(name)]

    def _restart_changed(self, idle: Sequence[str] = ()) -> None:
        for name, process in self._processes.items():
            role = self._roles[name]
            if not process.running() or role.is_current(process, self._release):
                continue
            if role.has_guests and name not in idle:
                log.warning("role needs a restart for its new flags; drain the host first", role=name)
            else:
                self._changed.add(name)
                process.send(signal.SIGTERM)

    def _take_roles(self, roles: Sequence[Role]) -> None:
        """Switch to this set of roles. Running roles continue, and removed roles are stopped."""
        before, now = self._processes, _now()
        self._roles = {role.name: role for role in roles}
        self._processes = {name: before.pop(name) if name in before else self._process(name) for name in self._roles}
        self._supervision = Supervision({role.name: role.stops_within_s for role in roles})
        for name, process in self._processes.items():
            if process.running():
                self._supervision.started(name, now)
                self._protect(name)
        for name, process in before.items():
            if process.running():
                log.info("stopping role that is no longer configured", role=name)
                process.send(signal.SIGTERM)
                self._leaving.append(process)
        for test in self._tests:
            test.cancel()
        self._tests = [asyncio.create_task(self._test(role)) for role in roles]
        self._tests += [asyncio.create_task(self._restart_when_hung(role)) for role in roles]
        self._tests += [asyncio.create_task(self._extend_stop(it.name, it.needs_time)) for it in roles if it.needs_time]

    def _process(self, name: str) -> RoleProcess:
        log_file = self._directory / "log" / f"{name}.log" if self._log_bytes else None
        return RoleProcess(name, lock=self._directory / f"{name}.lock", log=log_file)

    # -- the loop -----------------------------------------------------------------------------------------------------

    def _turn(self, now: float) -> None:
        """Handle exited roles and execute the steps that are due."""
        self._leaving = [process for process in self._leaving if process.running()]
        for name, process in self._processes.items():
            if self._supervision.runs(name) and not process.running():
                self._ended(name, process, now)
        while (step := self._supervision.next_step(now)) is not None:
            match step:
                case Start() if read_hold(self._directory, DOWN) is not None:
                    break
                case Start(name):
                    self._start(name, now)
                case Stop(name):
                    log.info("stopping", role=name)
                    self._processes[name].send(signal.SIGTERM)
                case Kill(name):
                    log.warning("role did not stop in time; killing it", role=name)
                    self._processes[name].send(signal.SIGKILL)
        self._publish()

    def _start(self, name: str, now: float) -> None:
        role, process = self._roles[name], self._processes[name]
        self._supervision.started(name, now)
        try:
            process.start((*role.wrapper, *role.command(self._release)), role.environment)
        except ConfigError as error:
            wait_s = self._supervision.ended(name, error.exit_code, str(error), now)
            log.error("cannot start role", role=name, reason=str(error), again_in=format_duration(wait_s))
            return
        self._protect(name)
        self._started.pop(name, asyncio.Event()).set()
        log.info("started", role=name, process=process.pid)

    def _protect(self, name: str) -> None:
        if self._roles[name].is_essential:
            set_oom_score(self._processes[name].pid, PROTECTED)

    def _ended(self, name: str, process: RoleProcess, now: float) -> None:
        code = process.returncode
        words = "ended" if code is None else describe_ending(code)
        expected = self._supervision.state(name) is RoleState.STOPPING or name in self._changed
        wait_s = self._supervision.ended(name, code, words, now, expected=expected)
        if expected:
            log.info("stopped", role=name)
            self._changed.discard(name)
            return
        facts = {} if process.log is None else {"said": last_error(process.log), "log": str(process.log)}
        log.error(words, role=name, again_in=format_duration(wait_s), **facts)

    def _stop(self) -> None:
        self._ending = True
        self._supervision.stop()
        if self._peers is not None and self._peer_wait is None:
            self._supervision.needed = EVERYTHING
            self._peer_wait = asyncio.create_task(self._wait_for_peers(self._peers()))
        self._wake.set()

    def _kill_all(self) -> None:
        """Kill all roles after a second stop signal."""
        for process in (*self._processes.values(), *self._leaving):
            process.send(signal.SIGKILL)
        self._wake.set()

    # -- background tasks ---------------------------------------------------------------------------------------------

    async def _test(self, role: Role) -> None:
        """Probe a role's readiness: frequently until it is ready, and occasionally afterwards.

        The frequent probes share a connection, because their handshakes would slow down a cluster that is recovering.
        Each occasional probe opens a new connection, which also checks the listener and its certificate.
        """
        async with reusing_connections(idle_s=3 * _TEST_S):
            await supervised(f"probing the role {role.name}", lambda: self._probe_forever(role))

    async def _probe_forever(self, role: Role) -> None:
        process, was_ready = self._processes[role.name], 0  # was_ready is the PID last seen ready
        while True:
            if not self._supervision.runs(role.name):
                await asyncio.sleep(_TEST_S)
                continue
            pid, started = process.pid, self._started.setdefault(role.name, asyncio.Event())
            problem = await role.test()
            if pid == process.pid:  # ignore a result for a previous process
                self._supervision.tested(role.name, problem)
                if not problem and pid != was_ready:
                    log.info("ready", role=role.name)
                    was_ready = pid
                    self._wake.set()
                elif problem and pid == was_ready:
                    log.warning("role is no longer ready", role=role.name, reason=problem)
                    was_ready = 0
            await wait_for_event(started, _TEST_S if problem else _TEST_READY_S)

    async def _restart_when_hung(self, role: Role) -> None:
        """Kill the role whenever it has hung. It is then restarted as after a crash."""
        async with reusing_connections(idle_s=2 * liveness.INTERVAL_S):
            await supervised(f"watching the role {role.name}", lambda: self._watch_for_hangs(role))

    async def _watch_for_hangs(self, role: Role) -> None:
        process, watch = self._processes[role.name], None
        while True:
            await asyncio.sleep(until_tick_s(liveness.INTERVAL_S))
            if (state := self._supervision.state(role.name)) not in (RoleState.STARTING, RoleState.READY):
                continue
            if watch is None or watch.pid != process.pid:
                watch = liveness.HangWatch(process.pid, role.liveness_probe, has_guests=role.has_guests)
            await watch.observe(_now(), is_ready=state is RoleState.READY)
            if watch.pid == process.pid:
                self._supervision.probed(role.name, unresponsive=watch.is_unresponsive)
                if watch.needs_restart and read_hold(self._directory, DOWN) is None:
                    process.send(signal.SIGKILL)
                    log.error("role has hung; killed it for a restart", role=role.name, process=watch.pid)

    async def _extend_stop(self, name: str, needs_time: Callable[[], Awaitable[bool]]) -> None:
        """Keep a stopping role from being killed for as long as it asks for more time."""
        while True:
            self._stop_extended = self._supervision.state(name) is RoleState.STOPPING and await needs_time()
            if self._stop_extended:
                self._supervision.extend_stop(name, _now())
            await asyncio.sleep(until_tick_s(_EXTEND_EVERY_S))

    async def _wait_for_peers(self, needs: AsyncIterator[frozenset[str]]) -> None:
        """Keep the roles running that guests and other machines need, for at most as long as this machine may take."""
        wait_s, latest_s = peer_wait_s(self._roles.values()), _now() + SLOW_GUESTS_S
        try:
            async with asyncio.timeout(wait_s) as timeout, reusing_connections(idle_s=_TEST_READY_S):
                async for needed in needs:
                    self._supervision.needed = needed
                    if self._stop_extended or needed == FOR_SLOW_GUESTS:
                        timeout.reschedule(min(_now(), latest_s) + wait_s)
        except TimeoutError:
            log.warning("other machines have not finished stopping; not waiting for them any longer")
        finally:
            self._supervision.needed = ()

    async def _trim_logs(self) -> None:
        while self._log_bytes:
            await asyncio.sleep(_TRIM_S)
            for process in self._processes.values():
                try:
                    if process.log is not None:
                        await asyncio.to_thread(rotate_log, process.log, self._log_bytes)
                except OSError as error:
                    log.warning("cannot rotate log file", file=str(process.log), reason=str(error))

    def _publish(self) -> None:
        """Write the state file if the state has changed."""
        state = MachineState(
            name=self._name,
            supervisor=os.getpid(),
            release=self._release,
            stopping=self._ending,
            waits_for_slow_guests=self._stop_extended,
            program=__version__,
            config="" if self._switch is None else str(self._switch.config),
            roles=tuple(
                RoleReport(
                    name=name,
                    state=self._supervision.state(name),
                    pid=self._processes[name].pid if self._supervision.runs(name) else 0,
                    restarts=self._supervision.restarts(name),
                    problem=self._supervision.problem(name),
                    problem_kind=self._supervision.problem_kind(name).value,
                    metrics=role.metrics,
                    is_stable=self._supervision.is_stable(name, _now()),
                )
                for name, role in self._roles.items()
            ),
        )
        if state != self._written:
            write_state(self._directory, state)
            self._written = state


def peer_wait_s(roles: Iterable[Role]) -> float:
    """Return the longest time that a stopping machine waits for others."""
    return max(_LEAST_PEER_WAIT_S, sum(role.stops_within_s for role in roles))


def _now() -> float:
    return asyncio.get_running_loop().time()


async def _say(when_ready: Callable[[], Awaitable[None]]) -> None:
    """Run the readiness callback, logging its errors so that they do not stop the roles."""
    try:
        await when_ready()
    except PlasmaError as error:
        log.error(str(error), **({"hint": error.hint} if error.hint else {}))
