"""`plasma up --vms`: three VM hosts and their storage on this machine, until Ctrl-C.

Each host appears to its programs as a separate machine, with its own network, processes and power, so host failures can
be tried locally. Each runs `plasma server`, as an installed machine does. The console, IAM, S3 and FlareDB run outside
the machines, as they do without --vms: they need the user's network, and must outlive every simulated failure.
"""

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tasks import in_background
from plasmacloud.client import Client, Txn, missing, put
from plasmacloud.cluster.records import AUTO_MEMBERS, MACHINES
from plasmacloud.cluster.roles import CLUSTER_PORT, IMAGE_PORT, STORE_PORT
from plasmacloud.local_cluster.data_services import data_servers, suggest_data, urls_of
from plasmacloud.local_cluster.iam import LOCAL_USER, identity_server, sign_in_link, suggest_login
from plasmacloud.local_cluster.linux_guest import prepare_linux_guest
from plasmacloud.local_cluster.machine import Machine
from plasmacloud.local_cluster.reporter import Reporter, Table
from plasmacloud.local_cluster.server_process import ServerProcess
from plasmacloud.local_cluster.stages import Stage, StageRunner
from plasmacloud.local_cluster.vm_plan import (
    SECOND_LINK,
    MachinesPlan,
    check_machine_ports,
    choose_ports,
    cloud_plan,
    forwarded_ports,
    load_machines,
    save_machines,
)
from plasmacloud.sandbox.cloud.installation import install, store_records
from plasmacloud.sandbox.cloud.plan import CloudPlan
from plasmacloud.sandbox.network.machines import Machines, machines_problem
from plasmacloud.vmc.model.storage_records import REPLICA_HOLD
from plasmacloud.vmc.qemu_programs import find_qemu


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

    async def run(self) -> int:
        """Start the machines and supervise them until stopped. Raises `PlasmaError` if they fail to start."""
        logs = self._data_dir / "machines"
        shutil.rmtree(logs, ignore_errors=True)  # stale files here would make machines look started
        logs.mkdir()
        ports = choose_ports(self._plan, self._data_dir)
        services = forwarded_ports(self._plan, ports)
        network = Machines(list(services), logs, services, mirrored=(STORE_PORT, CLUSTER_PORT, IMAGE_PORT))
        cloud = cloud_plan(self._plan, ports, network.address_on, self._data_dir)

        def connect() -> None:
            network.open()
            network.add_network(SECOND_LINK)

        install(cloud, bootstrap=False)
        try:
            async with (
                in_background(prepare_linux_guest(self._reporter)),
                Client(self._plan.endpoints, timeout=1.0) as client,
            ):
                self._machines = [Machine(each, network, client, self._reporter) for each in cloud.machines]
                stages: list[Stage] = [self._machines, self._servers]
                runner = StageRunner(stages, self._data_dir, self._ready_timeout_s, self._reporter)
                return await runner.run(lambda: self._finish_start(cloud), prepare=connect)
        finally:
            network.close()

    async def _finish_start(self, cloud: CloudPlan) -> None:
        records = {**store_records(cloud), AUTO_MEMBERS: ""}
        is_new = Txn().when(missing(MACHINES + cloud.founder.name))
        async with Client(self._plan.endpoints, timeout=self._ready_timeout_s) as client:
            await client.txn(is_new.then(*(put(key, value) for key, value in records.items())))
            # The machines would keep the hold of the last shutdown for minutes, because it names their former ports.
            await client.delete(REPLICA_HOLD)
        self._announce(await sign_in_link(self._plan.endpoints, self._console.url) if self._sign_in else "")

    def _announce(self, link: str) -> None:
        endpoints = ",".join(self._plan.endpoints)
        hosts = {host.name: host for host in self._plan.hosts}
        facts: list[dict[str, Any]] = [
            {
                "name": machine.name,
                "client": hosts[machine.name].client if machine.name in hosts else "",
                "console": hosts[machine.name].console if machine.name in hosts else "",
                "pid": machine.pid,
                "logs": str(machine.logs),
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
        self._reporter.say("  plasma vm create ticker t1        # a guest that counts on its disk")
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
