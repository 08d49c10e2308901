"""`plasma up --vms`: three VM hosts and their storage on this machine, until Ctrl-C.

Each host appears to its programs as a separate machine, with its own network, processes and power, so host failures can
be tried locally.
"""

import asyncio
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.units import format_duration
from plasmacloud.client import Client, ClientError
from plasmacloud.operations.local_cluster.data_services import data_servers, suggest_data, urls_of
from plasmacloud.operations.local_cluster.iam import LOCAL_USER, identity_server, sign_in_link, suggest_login
from plasmacloud.operations.local_cluster.machine import Machine
from plasmacloud.operations.local_cluster.plan import late_hint
from plasmacloud.operations.local_cluster.reporter import Reporter, Table
from plasmacloud.operations.local_cluster.server_process import ServerProcess
from plasmacloud.operations.local_cluster.vm_plan import (
    SECOND_STORAGE,
    STORAGE,
    HostPlan,
    MachinesPlan,
    check_machine_ports,
    load_machines,
    programs,
    save_machines,
)
from plasmacloud.sandbox.network.machines import Machines, machines_problem
from plasmacloud.vmc.model.records import ALIVE, HOSTS, SERVERS, DiskServer, HostLease, HostRecord, decode_record
from plasmacloud.vmc.qemu_programs import find_qemu

_WATCH_S = 0.1
_GRACE_S = 10.0
_LOG_LINES = 5


class VmsStartError(PlasmaError):
    """The simulated machines failed to start."""


def up_vms(
    data_dir: Path,
    port_base: int | None,
    *,
    ready_timeout_s: float,
    reporter: Reporter,
    iam: bool = False,
    sign_in: bool = False,
    services: Sequence[str] = (),
) -> int:
    """Run the machines until a stop signal, and return the exit code.

    Raises `ConfigError` for missing prerequisites.
    """
    qemu = find_qemu()
    problem = machines_problem()
    if problem is not None:
        raise ConfigError(
            f"cannot simulate hosts on this machine: {problem}",
            hint="they need Linux namespaces (user, network, process); Debian: apt-get install iproute2 nftables",
        )
    plan, existed = load_machines(data_dir, port_base)
    check_machine_ports(plan)
    save_machines(plan, data_dir)
    reporter.say(f"{'continuing with' if existed else 'creating'} the hosts in {data_dir}, {qemu}")
    return asyncio.run(
        VmsSupervisor(
            plan, data_dir.absolute(), ready_timeout_s, reporter, iam=iam, sign_in=sign_in, services=services
        ).run()
    )


class VmsSupervisor:
    """Runs the machines of a plan until a stop signal."""

    def __init__(
        self,
        plan: MachinesPlan,
        data_dir: Path,
        ready_timeout_s: float,
        reporter: Reporter,
        *,
        iam: bool,
        services: Sequence[str],
        sign_in: bool = False,
    ) -> None:
        self._plan = plan
        self._data_dir = data_dir
        self._ready_timeout_s = ready_timeout_s
        self._reporter = reporter
        self._machines: list[Machine] = []
        store = ["--endpoints", ",".join(plan.endpoints)]
        identity = identity_server(plan.endpoints, data_dir, reporter, any_port=not iam) if iam or sign_in else None
        flags = ["--iam", "--iam-server", identity.url] if identity is not None and sign_in else []
        self._console = ServerProcess("console", plan.console, store, data_dir, reporter, flags=flags)
        self._iam = identity if iam else None
        self._sign_in = sign_in
        self._servers = [server for server in (self._console, identity) if server is not None]
        self._servers += data_servers(services, plan.endpoints, data_dir, reporter)
        self._addresses: dict[str, str] = {}
        self._stop = asyncio.Event()
        self._starting: dict[asyncio.Task[None], Machine] = {}  # machines that are not ready yet

    async def run(self) -> int:
        """Start the machines and supervise them until stopped. Raises `PlasmaError` if they fail to start."""
        stop_on_signals(self._stop.set, again=self._kill_all)
        logs = self._data_dir / "machines"
        shutil.rmtree(logs, ignore_errors=True)  # stale files here would make machines look started
        logs.mkdir()
        names = [*(host.name for host in self._plan.hosts), STORAGE, SECOND_STORAGE]
        network = Machines(names, logs, self._plan.services)
        try:
            await asyncio.to_thread(network.open)
            self._addresses = {name: network.address(name) for name in names}
            argv = programs(self._plan, self._addresses, self._data_dir)
            self._machines = [
                Machine(name, network, argv[name], self._data_dir / name, self._reporter) for name in names
            ]
            async with Client(self._plan.endpoints, timeout=1.0) as client:
                await self._run(client)
        finally:
            network.close()
        return int(ExitCode.OK)

    async def _run(self, client: Client) -> None:
        watching = None
        try:
            for machine in self._machines:
                self._start(machine, client)
            watching = asyncio.create_task(self._watch(client))
            if await self._become_ready(watching):
                link = await sign_in_link(self._plan.endpoints, self._console.url) if self._sign_in else ""
                await asyncio.gather(*(server.start() for server in self._servers))
                self._announce(link)
                stopping = asyncio.create_task(self._stop.wait())
                await asyncio.wait({watching, stopping}, return_when=asyncio.FIRST_COMPLETED)
                stopping.cancel()
                if watching.done():
                    watching.result()  # propagates the watcher's error
        finally:
            tasks = [*self._starting, *([watching] if watching is not None else [])]
            await cancel_all(*tasks)
            await self._stop_all()

    def _kill_all(self) -> None:
        """Kill all machines after a second stop signal."""
        for machine in self._machines:
            machine.kill()

    async def _watch(self, client: Client) -> None:
        """Restart machines and programs that have exited."""
        while True:
            for machine in self._machines:
                if await machine.watch(_now()):
                    self._tell(machine, client)
            for server in self._servers:
                server.watch(_now())
            await asyncio.sleep(_WATCH_S)

    def _start(self, machine: Machine, client: Client) -> None:
        machine.start(_now())
        self._tell(machine, client)

    # -- readiness --------------------------------------------------------------------------------------------------

    def _tell(self, machine: Machine, client: Client) -> None:
        task = asyncio.create_task(self._report_when_ready(machine, client))
        self._starting[task] = machine
        task.add_done_callback(self._starting.pop)

    async def _report_when_ready(self, machine: Machine, client: Client) -> None:
        began, began_ns, boot = _now(), time.time_ns(), machine.boots
        host = next((host for host in self._plan.hosts if host.name == machine.name), None)
        address = self._addresses[machine.name]
        while not (await _serves_disks(address, client) if host is None else await _is_ready(host, client, began_ns)):
            await asyncio.sleep(_WATCH_S)
            if machine.boots != boot:
                return
        took = format_duration(_now() - began)
        self._reporter.say(f"{machine.name} ready after {took} (its first process is {machine.pid})", color="green")

    async def _become_ready(self, watching: asyncio.Task[None]) -> bool:
        """Wait until all machines are ready; return False if stopped first. Raises `VmsStartError` on failure."""
        deadline = _now() + self._ready_timeout_s
        while self._starting:
            if self._stop.is_set():
                return False
            if watching.done():
                watching.result()
            log = next((machine.gave_up for machine in self._machines if machine.gave_up), None)
            if log is not None:
                raise VmsStartError(f"a program cannot run:\n{_tail(log)}", hint=f"see the full log in {log}")
            if _now() >= deadline:
                late = list(self._starting.values())
                told = "\n".join(f"{log}:\n{_tail(log)}" for log in late[0].logs)
                raise VmsStartError(
                    f"{', '.join(machine.name for machine in late)} not ready within "
                    f"{format_duration(self._ready_timeout_s)}:\n{told}",
                    hint=late_hint(self._data_dir, shutil.disk_usage(self._data_dir).free),
                )
            await asyncio.sleep(_WATCH_S)
        return True

    # -- output -----------------------------------------------------------------------------------------------------

    def _announce(self, link: str) -> None:
        endpoints = ",".join(self._plan.endpoints)
        hosts = {host.name: host for host in self._plan.hosts}
        facts: list[dict[str, Any]] = [
            {
                "name": machine.name,
                "client": hosts[machine.name].client if machine.name in hosts else "",
                "console": hosts[machine.name].console if machine.name in hosts else "",
                "pid": machine.pid,
                "logs": str(machine.logs[0].parent),
            }
            for machine in self._machines
        ]
        document = {"endpoints": endpoints, "page": self._console.url, "data_dir": str(self._data_dir)}
        if self._iam is not None:
            document["iam"] = self._iam.url
        if link:
            document["sign_in_link"] = link
        table = Table(["MACHINE", "CLIENTS", "CONSOLES", "PID", "LOGS"], [list(each.values()) for each in facts])
        self._reporter.describe({**document, **urls_of(self._servers), "machines": facts}, [table])
        self._reporter.say(f"\nWeb console: {self._console.url}", color="green")
        if link:
            self._reporter.say(f"Sign in with this link, which works once: {link}", color="green")
        self._reporter.say("Three hosts and their storage are ready. Try, in another terminal:")
        self._reporter.say(f"  export PLASMA_ENDPOINTS={endpoints}")
        self._reporter.say("  plasma vm launch ticker t1        # a guest that counts on its disk")
        self._reporter.say("  plasma vm console t1              # watch it tick")
        self._reporter.say("  plasma vm show t1                 # its host and placement history")
        self._reporter.say("  kill -9 PID                       # that host's PID, from above, cuts its power")
        if link:
            self._reporter.say(f"  plasma iam sign-in-link {LOCAL_USER} --console {self._console.url}  # a new link")
        if self._iam is not None:
            suggest_login(self._iam, self._reporter)
        suggest_data(self._servers, self._reporter)
        self._reporter.say("Killed machines reboot. Kill one at a time: the store needs two of the three hosts, and")
        self._reporter.say("guests need a storage server with an in-sync replica (see plasma pool list).")
        self._reporter.say("Ctrl-C stops everything; VMs and disks are kept.")

    async def _stop_all(self) -> None:
        """Stop the hosts and their guests, then the secondary and primary storage servers, and finally the store."""
        if self._machines:
            self._reporter.say("stopping")
        await asyncio.gather(*(server.stop(_GRACE_S) for server in self._servers))
        for program in ("host", "copy", "pool", "store"):
            await asyncio.gather(*(machine.stop(program, _GRACE_S) for machine in self._machines))


def _now() -> float:
    return asyncio.get_running_loop().time()


async def _serves_disks(address: str, client: Client) -> bool:
    """Return whether the storage server at this address is registered."""
    try:
        found = [decode_record(kv.value, DiskServer) for kv in await client.get(SERVERS, prefix=True)]
    except ClientError:
        return False
    return any(server.address.startswith(f"{address}:") for server in found)


async def _is_ready(host: HostPlan, client: Client, since_ns: int) -> bool:
    """Return whether a host's store member has a leader and its agent has registered since ``since_ns``."""
    try:
        if (await client.status(host.client)).leader == 0:
            return False
        lease, record = (await client.get(ALIVE + host.name)).first, (await client.get(HOSTS + host.name)).first
    except ClientError:
        return False
    if lease is None or record is None:
        return False
    known = decode_record(record.value, HostRecord)
    return known.started_ns >= since_ns and known.incarnation == decode_record(lease.value, HostLease).incarnation


def _tail(log: Path) -> str:
    try:
        lines = log.read_text(errors="replace").splitlines()[-_LOG_LINES:]
    except OSError:
        lines = ["(no log file)"]
    return "\n".join(f"  {line}" for line in lines)
