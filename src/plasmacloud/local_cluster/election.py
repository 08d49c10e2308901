"""The services of `plasma up --election`: a private PostgreSQL and two election servers.

The database is created once inside the data directory and kept. It is built under a temporary name and renamed when
complete, so an interrupted run leaves no partial database. Shutdown is in reverse order: the servers resign, and then
the database stops.
"""

import shutil
import sys
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.restart_policy import BACKOFF_FIRST_S, Ending
from plasmacloud.common.http_api.http_client import fetch, parse_url
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.local_cluster.plan import HOST, check_port
from plasmacloud.local_cluster.reporter import Reporter, Table
from plasmacloud.local_cluster.stages import Stage
from plasmacloud.local_cluster.supervised_process import SupervisedProcess
from plasmacloud.postgres import Binaries, PostgresError, PostgresServer, StopMode, find_binaries
from plasmacloud.postgres.errors import PostgresUnavailable, explain
from plasmacloud.postgres.privileges import confinement

PLAN_FILE = "election.json"
DEFAULT_PORTS = (15432, 8997, 8998)
_OFFSETS = (30, 31, 32)
_PROBE_S = 2.0


class ElectionPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The ports of the database and the election servers."""

    postgres_port: int
    server_ports: tuple[int, int]


def load_election_plan(data_dir: Path, port_base: int | None) -> tuple[ElectionPlan, bool]:
    """Return the directory's election plan and whether it already existed. Raises `ConfigError`."""
    path = data_dir / PLAN_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=ElectionPlan), True
    except FileNotFoundError:
        postgres, *servers = DEFAULT_PORTS if port_base is None else (port_base + step for step in _OFFSETS)
        return ElectionPlan(postgres, (servers[0], servers[1])), False
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from error


def _check_ports(plan: ElectionPlan, *, fixed: bool) -> None:
    check_port(plan.postgres_port, "the election's PostgreSQL", fixed=fixed)
    for number, port in enumerate(plan.server_ports, 1):
        check_port(port, f"election server e{number}", fixed=fixed)


class _Database(SupervisedProcess):
    """PostgreSQL. The election servers reconnect to it after a restart."""

    def __init__(self, data_dir: Path, plan: ElectionPlan, reporter: Reporter) -> None:
        self._data_dir = data_dir
        self._plan = plan
        self._has_served = False
        self.binaries = _find_binaries(data_dir / "postgres")
        self.server = self._server_in("postgres")
        super().__init__("PostgreSQL", self.server.process, reporter)

    def _server_in(self, folder: str) -> PostgresServer:
        directory, log = self._data_dir / folder, self._data_dir / "postgres.log"
        return PostgresServer("postgres", self.binaries, directory, self._plan.postgres_port, log_path=log, host=HOST)

    async def spawn(self) -> None:
        if not self.server.data_dir.exists() and not self._has_served:
            new = self._server_in("postgres.new")
            shutil.rmtree(new.data_dir, ignore_errors=True)
            await new.create()
            new.passfile.rename(self.server.passfile)
            new.data_dir.rename(self.server.data_dir)
        if not (plan_file := self._data_dir / PLAN_FILE).exists():
            plan_file.write_bytes(msgspec.json.format(msgspec.json.encode(self._plan), indent=2) + b"\n")
        self.server.spawn()

    async def probe(self) -> bool:
        try:
            await self.server.ready(timeout=_PROBE_S)
        except PlasmaError:
            return False
        self._has_served = True
        return True

    def ready_message(self, took: str) -> str:
        return f"{self.binaries} ready after {took} (process {self.process.pid})"

    async def handle_exit(self, code: int, ending: Ending, delay_s: float) -> None:
        """Explain a failed first start, and otherwise always restart: PostgreSQL does not use our exit codes."""
        if not self._has_served:
            raise explain(f"postgres did not start on port {self.server.port}", self.server.recent_log())
        await super().handle_exit(code, Ending.RESTART, max(delay_s, BACKOFF_FIRST_S))

    async def stop(self) -> None:
        if not self.server.running:
            return
        try:
            await self.server.stop(StopMode.FAST, timeout=self.stop_grace_s)
        except PostgresError:
            self.reporter.say("PostgreSQL did not stop in time; killing it", color="yellow")
            await self.server.kill()


class _ElectionServer(SupervisedProcess):
    """An election server, which is ready once it reaches the database and one of the servers is the leader."""

    def __init__(self, name: str, port: int, plan: ElectionPlan, database: PostgresServer, reporter: Reporter) -> None:
        self.address = f"{HOST}:{port}"
        self._port = port
        self._plan = plan
        argv = [sys.executable, "-m", "plasmacloud", "election", "serve", "--id", name]
        argv += ["--listen", self.address, "--backend", database.url()]
        env = {key: text for key, text in database.environment().items() if not key.startswith("PLASMA_ELECTION_")}
        log = database.process.log_path.with_name(f"{name}.log")
        super().__init__(name, ManagedProcess(name, argv, log_path=log, env=env), reporter)

    async def probe(self) -> bool:
        roles = {port: await _role_at(port) for port in self._plan.server_ports}
        return bool(roles[self._port]) and "leader" in roles.values()


async def _role_at(port: int) -> str:
    """Return an election server's role, or an empty string until it reports a healthy database."""
    try:
        status = (await fetch("GET", parse_url(f"http://{HOST}:{port}/v1/ha/status"), timeout_s=_PROBE_S)).json()
    except HttpFailed:
        return ""
    return str(status["role"]) if status.get("quorum_health") == "healthy" else ""


class ElectionServices:
    """PostgreSQL and the election servers, as two `stages`."""

    def __init__(self, data_dir: Path, port_base: int | None, reporter: Reporter) -> None:
        """Check the ports and binaries without starting anything. Raises `ConfigError`."""
        plan, existed = load_election_plan(data_dir, port_base)
        _check_ports(plan, fixed=existed)
        database = _Database(data_dir, plan, reporter)
        self._reporter = reporter
        self._binaries = database.binaries
        self._postgres = database.server
        self._servers = [
            _ElectionServer(f"e{number}", port, plan, database.server, reporter)
            for number, port in enumerate(plan.server_ports, 1)
        ]
        self.stages: tuple[Stage, ...] = ([database], self._servers)

    def facts(self) -> dict[str, Any]:
        """Return the addresses, PIDs and log paths as plain values."""
        return {
            "backend": self._postgres.url(),
            "passfile": str(self._postgres.passfile),
            "postgres": {
                "version": self._binaries.version,
                "pid": self._postgres.process.pid,
                "log": str(self._postgres.process.log_path),
            },
            "servers": [
                {
                    "name": member.name,
                    "url": f"http://{member.address}",
                    "pid": member.process.pid,
                    "log": str(member.process.log_path),
                }
                for member in self._servers
            ],
        }

    def table(self) -> Table:
        """Return the addresses, PIDs and log paths as a table."""
        facts = self.facts()
        rows = [list(server.values()) for server in facts["servers"]]
        rows.append(["postgres", self._postgres.url(), facts["postgres"]["pid"], facts["postgres"]["log"]])
        return Table(["ELECTION", "LISTENS", "PID", "LOG"], rows)

    def suggest(self) -> None:
        self._reporter.say("\nLeader election, with its own PostgreSQL:")
        self._reporter.say(f"  plasma ha status {' '.join(f'--server {member.address}' for member in self._servers)}")
        self._reporter.say(f"  PGPASSFILE={self._postgres.passfile} psql {self._postgres.url()}")


def _find_binaries(made_by: Path) -> Binaries:
    """Find usable PostgreSQL binaries, of the same major version as the database if it exists."""
    try:
        wanted = (made_by / "PG_VERSION").read_text().strip()
    except FileNotFoundError:
        wanted = ""
    except OSError as error:
        raise ConfigError(f"cannot read the database in {made_by}: {error.strerror}") from error

    def suits(found: Binaries) -> None:
        if wanted and str(found.major) != wanted:
            raise PostgresUnavailable(
                f"{found} cannot open the database in {made_by}, which PostgreSQL {wanted} created",
                hint=f"install PostgreSQL {wanted} again, or start over with another --data-dir",
            )
        confinement(found)

    return find_binaries(suits=suits)
