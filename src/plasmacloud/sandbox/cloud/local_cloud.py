"""A running local cloud: forming it, entering an operator's commands, and switching its machines off and on."""

import asyncio
import itertools
import secrets
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.waiting import Polling
from plasmacloud.sandbox.cloud.installation import admits_all, install, store_records, write_config
from plasmacloud.sandbox.cloud.plan import CloudPlan
from plasmacloud.sandbox.cloud.server import Server
from plasmacloud.sandbox.disks.power_cuts import NOT_TRACKED, PowerCuts
from plasmacloud.sandbox.network.machines import Machines, PowerOff

ADMINISTRATOR: Final = "admin"
_POLL_S: Final = 0.1
_ERROR_CHARACTERS: Final = 500
_COMMAND_SETTINGS: Final = {"PLASMA_TIMEOUT": "30s"}
"""The machines share one disk, so a stall of it stops every store member at once. Commands wait that out."""


class CloudError(PlasmaError):
    """A machine did not become ready, or a command failed."""


class CommandResult(NamedTuple):
    """The exit status of a command, and its standard output and standard error combined."""

    status: int
    output: str


class LocalCloud:
    """Runs a `CloudPlan` on open ``machines``, which the caller closes, or on loopback addresses if there are none.

    ``logs`` receives each supervisor's log. ``timeout_s`` limits every wait and every command.
    """

    def __init__(
        self, plan: CloudPlan, logs: Path, machines: Machines | None = None, *, timeout_s: float = 180.0
    ) -> None:
        self.plan = plan
        self.machines = machines
        self.timeout_s = timeout_s
        self.servers = {each.name: Server(each, machines, logs / f"{each.name}-server.log") for each in plan.machines}
        self.password_file = plan.founder.config.with_name("admin-password")
        """The password of `ADMINISTRATOR`, who exists if the cloud is closed and has the identity role."""
        self.power_cuts = PowerCuts(logs)
        self._tracked: set[str] = set()
        self._logs = logs
        self._command_numbers = itertools.count(1)

    async def start(self) -> None:
        """Write the configuration, start all machines and wait until they are ready. Raises `CloudError`.

        A new cloud forms as an installed one does: the founder starts the store and admits the others, which join.
        Existing data is kept, and an interrupted start is completed.
        """
        plan, founder = self.plan, self.servers[self.plan.founder.name]
        formed = plan.founder.config.with_name("formed")
        is_new = not formed.exists()
        install(plan, bootstrap=is_new)
        first = [founder] if is_new and not plan.has_static_store else list(self.servers.values())
        for server in first:
            server.start()
        if is_new:
            await self._admit_machines(founder)
            write_config(plan, plan.founder)
            formed.touch()
        for server in self.servers.values():
            if server not in first:
                server.start()
        if plan.is_closed and any("identity" in machine.roles for machine in plan.machines):
            await self.create_administrator()
        await self.wait_ready()

    async def _admit_machines(self, founder: Server) -> None:
        def store_problems() -> list[str]:
            store = founder.roles().get("store")
            return [] if store is not None and store.state == "ready" else founder.problems()

        await self._wait([founder], store_problems)
        puts = [{"put": {"key": key, "value": value}} for key, value in store_records(self.plan).items()]
        transaction = founder.plan.config.with_name("machines.json")
        transaction.write_bytes(msgspec.json.encode({"success": puts}))
        await self.plasma("kv", "txn", "--file", transaction, on=founder.plan.name)
        transaction.unlink()
        pending = [f"{founder.plan.name} has not updated its roster of machines"]
        await self._wait([founder], lambda: [] if admits_all(self.plan, founder.plan) else pending)

    async def create_administrator(self) -> None:
        """Create `ADMINISTRATOR` with the password in `password_file`, unless that has been done."""
        if not self.password_file.exists():
            new = self.password_file.with_suffix(".new")
            new.touch(mode=0o600)
            new.write_text(secrets.token_urlsafe(24))
            await self.plasma("iam", "init", ADMINISTRATOR, "--again", "--new-password-file", new)
            new.replace(self.password_file)

    async def wait_ready(self, *names: str) -> None:
        """Wait until these machines, or all, have every role ready and know every store member. Raises `CloudError`."""
        servers = [self.servers[name] for name in names or self.servers]

        def problems() -> list[str]:
            return [problem for server in servers for problem in server.problems()] or [
                f"{server.plan.name} does not know all store members"
                for server in servers
                if len(server.store_endpoints()) < sum(not machine.witness for machine in self.plan.store_machines)
            ]

        await self._wait(servers, problems)

    async def _wait(self, servers: Sequence[Server], problems: Callable[[], list[str]]) -> None:
        async for _ in Polling(self.timeout_s, _POLL_S):
            if not (pending := problems()):
                return
            for process in (server.process for server in servers if not server.process.running):
                raise CloudError(f"{process.name} exited with status {process.returncode}: {_tail(process.log_path)}")
        raise CloudError(
            f"the cloud is not ready after {self.timeout_s:g} s: {'; '.join(pending)}",
            hint=f"see the logs in {servers[0].process.log_path.parent}",
        )

    def command(self, *arguments: str | Path, on: str | None = None) -> tuple[list[str], dict[str, str]]:
        """Return the command line and environment that run `plasma` as root of a machine.

        The default is the first machine that is up. A machine outside the cloud borrows the founder's certificate.
        """
        founder = self.plan.founder.name
        on = on or next((name for name, server in self.servers.items() if server.process.running), founder)
        server = self.servers.get(on, self.servers[founder])
        return server.command(*arguments, on=on), _COMMAND_SETTINGS | server.environment()

    async def run(self, *arguments: str | Path, on: str | None = None) -> CommandResult:
        """Run a `command` to its end. Raises `ProcessError` on timeout."""
        argv, environment = self.command(*arguments, on=on)
        output = self._logs / f"command-{next(self._command_numbers)}.out"
        process = ManagedProcess(_title(arguments), argv, log_path=output, env=environment)
        try:
            process.start()
            return CommandResult(await process.wait_async(self.timeout_s), output.read_text(errors="replace"))
        finally:
            process.kill()
            output.unlink(missing_ok=True)

    async def plasma(self, *arguments: str | Path, on: str | None = None) -> str:
        """Run a command like `run`, and return its output. Raises `CloudError` unless it succeeds."""
        status, output = await self.run(*arguments, on=on)
        if status:
            raise CloudError(f"{_title(arguments)} exited with status {status}: {output.strip()[-_ERROR_CHARACTERS:]}")
        return output

    def track_writes(self, name: str, role: str | None, directory: Path | None = None) -> None:
        """Make `power_off` drop a role's unsynced writes to ``directory``, by default the role's own.

        Without a role, this applies to every process of the machine. One process intercepts all tracked writes and
        slows them down, so track only what the scenario examines. Call this on the main thread, before `start`.
        """
        if not self._tracked:
            self.power_cuts.enable(socket_path=self.plan.founder.directory.with_name("disks.socket"))
        self._tracked.add(name)
        server = self.servers[name]
        wrapper = self.power_cuts.inside(name, directory or server.plan.directory / (role or ""))
        if role is None:
            server.wrapper = wrapper
        else:
            server.wrappers[role] = (*wrapper, *server.wrappers.get(role, ()))

    async def power_off(self, *names: str) -> list[PowerOff]:
        """Kill everything on these machines at the same instant, and then drop their unsynced writes.

        Only machines in namespaces return a proof. It says so if `track_writes` was not called for the machine.
        """
        proofs = [] if self.machines is None else await self.machines.power_off_all(names)
        for name in names:
            self.servers[name].kill()
        dropped = {name: await self.power_cuts.drop_unsynced(name) for name in names if name in self._tracked}
        return [replace(proof, dropped=dropped.get(proof.host, NOT_TRACKED)) for proof in proofs]

    async def power_on(self, name: str) -> None:
        """Boot a machine that is off and start `plasma server`, as systemd would. This does not wait for its roles."""
        self.servers[name].kill()
        if self.machines is not None:
            await self.machines.power_on(name)
        self.servers[name].start()

    async def stop(self, grace_s: float = 60.0) -> None:
        """Send SIGTERM to all supervisors at once. They agree among themselves to stop guests, storage, then store."""
        await asyncio.gather(*(server.process.stop_async(grace_s) for server in self.servers.values()))

    def copy_role_logs(self, directory: Path) -> None:
        """Copy the log of every role to ``MACHINE-ROLE.log`` in a directory."""
        for name, server in self.servers.items():
            for log in (server.plan.run_dir / "log").glob("*.log"):
                shutil.copyfile(log, directory / f"{name}-{log.name}")

    def close(self) -> None:
        """Kill all servers (see `Server.kill`)."""
        for server in self.servers.values():
            server.kill()
        self.power_cuts.close()


def _title(arguments: Sequence[str | Path]) -> str:
    return f"`plasma {' '.join(map(str, arguments[:2]))}`"


def _tail(log: Path) -> str:
    return log.read_text(errors="replace").strip()[-_ERROR_CHARACTERS:]
