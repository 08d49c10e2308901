"""A managed PostgreSQL server: its data directory and its process.

The server is spawned directly rather than through ``pg_ctl``, so we can signal its PID, lose no 100 ms to polling, and
have the kernel kill it when we die. It listens on one TCP address and has no Unix socket, which avoids path length
limits and files in shared directories. Passwords are passed only in owner-readable files, never in command lines, the
environment or logs.

A killed server briefly leaves children and a shared memory segment. `kill` waits for the children, which would block a
restart, and `remove` deletes the segment.
"""

import asyncio
import os
import secrets
import shutil
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from pathlib import Path
from typing import Any
from urllib.parse import quote

from plasmacloud.base.errors import PlasmaError, StorageError, reported_as
from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.postgres.binaries import Binaries
from plasmacloud.postgres.errors import PostgresError, PostgresUnavailable, explain
from plasmacloud.postgres.leftovers import forget_foreign_pid, forget_shared_memory
from plasmacloud.postgres.privileges import confinement, reachable
from plasmacloud.postgres.sessions import NotReady, ask, command, open_session

SUPERUSER = "plasma"
DATABASE = "postgres"
START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 30.0
PROGRAM_TIMEOUT_S = 120.0
_END_BY_THEMSELVES_S = 2.0
_POLL_S = 0.01
_CONNECT_TIMEOUT_S = 2.0
_ALWAYS = {
    "unix_socket_directories": "",
    "dynamic_shared_memory_type": "mmap",  # in the data directory: nothing stays in /dev/shm after a kill
    "max_wal_senders": "8",
    "wal_keep_size": "64MB",
    "shared_buffers": "32MB",
    "log_line_prefix": "%m [%p] %q%a ",
    "timezone": "UTC",
    "log_timezone": "UTC",
}


class StopMode(Enum):
    """PostgreSQL's shutdown modes and their signals.

    SMART waits for all clients to leave. FAST ends sessions and writes a checkpoint. IMMEDIATE aborts, so that the next
    start recovers from the WAL.
    """

    SMART = signal.SIGTERM
    FAST = signal.SIGINT
    IMMEDIATE = signal.SIGQUIT


class PostgresServer:
    """A server with its own data directory. Nothing is written before `create`.

    ``inside`` prefixes every command, such as ``ip netns exec h1``; ``wrapper`` prefixes only the server, not tools
    such as initdb. ``allow`` lists the CIDR networks that may connect besides loopback. ``settings`` are server
    parameters for the next start.
    """

    def __init__(
        self,
        name: str,
        binaries: Binaries,
        data_dir: Path,
        port: int,
        *,
        log_path: Path,
        host: str = "127.0.0.1",
        settings: Mapping[str, str] | None = None,
        inside: Sequence[str] = (),
        allow: Sequence[str] = (),
    ) -> None:
        self.name = name
        self.binaries = binaries
        self.data_dir = data_dir.absolute()
        self.host = host
        self.port = port
        self.settings = dict(settings or {})
        self.passfile = self.data_dir.with_name(f"{self.data_dir.name}.pgpass")
        self.wrapper: Sequence[str] = ()
        self._how = confinement(binaries)
        self._inside = tuple(inside)
        self._allow = tuple(allow)
        self._log_offset = 0
        self.process = ManagedProcess(name, [], log_path=log_path, env=self.environment())

    def environment(self) -> dict[str, str]:
        """Return the environment for client programs, with PGPASSFILE as its only PG variable."""
        kept = {key: value for key, value in os.environ.items() if not key.startswith("PG")}
        return {**kept, "LC_ALL": "C", "PGPASSFILE": str(self.passfile)}

    def url(self, *, user: str = SUPERUSER, database: str = DATABASE) -> str:
        """Return the connection URL, without the password, which is in `passfile`."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"postgres://{quote(user)}@{host}:{self.port}/{quote(database)}"

    # Life cycle

    async def create(self) -> None:
        """Make the data directory (initdb). Raises `PostgresError`, `DiskFull` or `PostgresUnavailable`."""
        self.make_directory()
        password = secrets.token_urlsafe(24)
        self._write_private(self.passfile, f"*:*:*:{SUPERUSER}:{password}\n")
        once = self.data_dir.with_name(f"{self.data_dir.name}.initial")
        self._write_private(once, f"{password}\n")
        arguments = ["-D", str(self.data_dir), "-U", SUPERUSER, f"--pwfile={once}", "--data-checksums", "--no-sync"]
        arguments += ["--auth-host=scram-sha-256", "--auth-local=reject", "--no-locale", "--encoding=UTF8"]
        try:
            await self.run_program("initdb", *arguments)
        finally:
            once.unlink(missing_ok=True)
        with (self.data_dir / "postgresql.conf").open("a") as configuration:  # programs such as pg_rewind read it too
            configuration.writelines(f"{name} = '{value}'\n" for name, value in _ALWAYS.items())
        with (self.data_dir / "pg_hba.conf").open("a") as rules:
            rules.writelines(
                f"host {what} all {network} scram-sha-256\n"
                for network in self._allow
                for what in ("all", "replication")
            )

    def make_directory(self) -> None:
        """Create an empty data directory owned by the server's user. Raises `PostgresUnavailable`."""
        with reported_as(StorageError, f"cannot make the data directory {self.data_dir}"):
            self.data_dir.mkdir(parents=True, mode=0o700)
        self._how.hand_over(self.data_dir)
        if not reachable(self._how, self.data_dir):
            raise PostgresUnavailable(
                f"PostgreSQL runs {self._how.describe} and cannot enter {self.data_dir}",
                hint="choose a directory whose parents all users can enter",
            )

    def adopt_password(self, other: "PostgresServer") -> None:
        """Use the same password as ``other``, of which this server is a copy."""
        self._write_private(self.passfile, other.passfile.read_text())

    async def start(self, *, timeout: float = START_TIMEOUT_S) -> int:
        """Start the server and wait until it accepts a session; returns its PID.

        Raises `PortTaken`, `DiskFull`, or `PostgresError` with the server's own words.
        """
        pid = self.spawn()
        await self.ready(timeout=timeout)
        return pid

    def spawn(self) -> int:
        """Start the process and return at once. Must be called on the main thread: children die with their thread."""
        forget_foreign_pid(self.data_dir)
        settings = {"listen_addresses": self.host, "port": str(self.port), **self.settings}
        words = [word for name, value in settings.items() for word in ("-c", f"{name}={value}")]
        self.process.argv = [*self._command("postgres", self.wrapper), "-D", str(self.data_dir), *words]
        log = self.process.log_path
        self._log_offset = log.stat().st_size if log.exists() else 0
        self.process.start()
        return self.process.pid

    async def ready(self, *, timeout: float = START_TIMEOUT_S) -> None:
        """Wait until the server accepts a session; asks every 10 ms."""
        deadline = time.monotonic() + timeout
        problem = "no connection was attempted"
        while time.monotonic() < deadline:
            if not self.process.running:
                raise explain(f"{self.name} did not start on port {self.port}", self.recent_log())
            try:
                session = await self.connect(timeout=min(_CONNECT_TIMEOUT_S, timeout))
            except NotReady as error:
                problem = str(error)
                await asyncio.sleep(_POLL_S)
                continue
            session.terminate()
            return
        raise PostgresError(f"{self.name} is not accepting connections after {timeout:g} s: {problem}")

    async def connect(
        self, *, user: str = SUPERUSER, database: str = DATABASE, timeout: float = _CONNECT_TIMEOUT_S
    ) -> Any:
        """Open an asyncpg connection. Raises `NotReady` or `PostgresError`."""
        url = self.url(user=user, database=database)
        return await open_session(url, timeout=timeout, passfile=str(self.passfile))

    async def execute(self, sql: str, *, timeout: float = 10.0) -> str:
        """Run one statement in a session of its own; returns its command tag, such as ``INSERT 0 1``."""
        session = await self.connect(timeout=timeout)
        try:
            return await command(session, sql, timeout=timeout)
        finally:
            session.terminate()

    async def fetch(self, sql: str, *arguments: object, timeout: float = 10.0) -> list[tuple[Any, ...]]:
        """Run one query in a new session and return its rows."""
        session = await self.connect(timeout=timeout)
        try:
            return await ask(session, sql, *arguments, timeout=timeout)
        finally:
            session.terminate()

    async def stop(self, mode: StopMode = StopMode.FAST, *, timeout: float = STOP_TIMEOUT_S) -> int:
        """Ask the server to stop and wait for it; returns its exit status.

        Raises `PostgresError` when it still runs after ``timeout`` seconds, as SMART does while clients stay.
        """
        offspring = self.children()
        self.process.signal(mode.value)
        try:
            status = await self.process.wait_async(timeout)
        except ProcessError as error:
            raise PostgresError(str(error), hint="use a faster shutdown mode") from error
        await self._wait_for_children(offspring)
        return status

    async def kill(self) -> int:
        """Kill the postmaster with SIGKILL, wait for its children to exit, and return its exit status."""
        offspring = self.children()
        self.process.kill()
        await self._wait_for_children(offspring)
        assert self.process.returncode is not None
        return self.process.returncode

    def freeze(self) -> None:
        """Stop the postmaster and its children with SIGSTOP. Connections stay open but get no answer."""
        self.process.signal(signal.SIGSTOP)  # first, so that there are no new children
        for pid in self.children():
            _send(pid, signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume the processes that `freeze` stopped."""
        for pid in self.children():
            _send(pid, signal.SIGCONT)
        self.process.signal(signal.SIGCONT)

    async def remove(self) -> None:
        """Kill the server if it runs, and remove its directory and everything else that it left."""
        if self.process.running:
            await self.kill()
        self.remove_files()

    def end(self) -> None:
        """Kill and remove the server without waiting for its children, for use at process exit."""
        self.process.kill()
        self.remove_files()

    def remove_files(self) -> None:
        """Remove the directory of a server that does not run, its password and its shared memory."""
        forget_shared_memory(self.data_dir)
        self.passfile.unlink(missing_ok=True)
        shutil.rmtree(self.data_dir, ignore_errors=True)

    # Processes and tools

    @property
    def running(self) -> bool:
        return self.process.running

    def children(self) -> list[int]:
        """Return the PIDs of the postmaster's children, such as backends and WAL senders."""
        return list(_children(self.process.pid)) if self.process.running else []

    def recent_log(self) -> str:
        """Return the server's log output since its last start."""
        try:
            with self.process.log_path.open("rb") as log:
                log.seek(self._log_offset)
                return log.read().decode(errors="replace")
        except OSError:
            return ""

    async def run_program(self, program: str, *arguments: str, timeout: float = PROGRAM_TIMEOUT_S) -> str:
        """Run one of PostgreSQL's programs on this server's directory; returns what it printed.

        Raises the error that its output explains. It is killed when the caller is cancelled.
        """
        log = self.process.log_path.with_name(f"{self.name}-{program}.log")
        log.unlink(missing_ok=True)
        child = ManagedProcess(
            program, [*self._command(program), *arguments], log_path=log, env=self.environment(), cwd=Path("/")
        )
        child.start()
        try:
            status = await child.wait_async(timeout)
        finally:
            child.kill()
        output = log.read_text(errors="replace")
        if status != 0:
            raise explain(f"{program} of {self.name} failed", output)
        return output

    def _command(self, program: str, wrapper: Sequence[str] = ()) -> list[str]:
        return [*self._inside, *wrapper, *self._how.prefix, self.binaries.program(program)]

    def _write_private(self, path: Path, text: str) -> None:
        with reported_as(StorageError, f"cannot write {path}"):
            path.touch(mode=0o600)
            path.write_text(text)
            self._how.hand_over(path)

    async def _wait_for_children(self, offspring: Sequence[int]) -> None:
        """Wait for an exited server's children to exit, and kill those that linger (they may be frozen)."""
        deadline = time.monotonic() + STOP_TIMEOUT_S
        kill_at = time.monotonic() + _END_BY_THEMSELVES_S
        while any(map(_alive, offspring)):
            if time.monotonic() >= deadline:
                raise PlasmaError(f"children of {self.name} did not exit: {[p for p in offspring if _alive(p)]}")
            if time.monotonic() >= kill_at:
                for pid in offspring:
                    _send(pid, signal.SIGKILL)
            await asyncio.sleep(_POLL_S)


def _children(pid: int) -> Iterator[int]:
    for task in Path(f"/proc/{pid}/task").glob("*/children"):
        try:
            yield from map(int, task.read_text().split())
        except OSError:
            continue


def _alive(pid: int) -> bool:
    """Return whether the PID is a postgres process that is not a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False
    name, _, rest = stat.partition("(")[2].rpartition(")")
    return name == "postgres" and rest.split()[0] != "Z"


def _send(pid: int, signum: int) -> None:
    """Send a signal if the PID is still a live postgres process."""
    try:
        if _alive(pid):
            os.kill(pid, signum)
    except ProcessLookupError:
        pass
