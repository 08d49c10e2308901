"""A simulated machine of `plasma up --vms`. Its `plasma server` restarts the roles, and this module restores power."""

import asyncio
import os
import time
from pathlib import Path
from typing import Final

from plasmacloud.base.restart_policy import Ending
from plasmacloud.base.units import format_duration
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster.supervisor.policy import RoleProblem
from plasmacloud.local_cluster.reporter import Reporter
from plasmacloud.local_cluster.supervised_process import SupervisedProcess
from plasmacloud.sandbox.cloud.plan import MachinePlan
from plasmacloud.sandbox.cloud.server import Server
from plasmacloud.sandbox.network.machines import Machines
from plasmacloud.vmc.model.records import HOSTS, SERVERS, HostRecord, decode_record
from plasmacloud.vmc.model.storage_records import DiskServer

BOOT_S: Final = 15.0
"""The reboot delay after a power loss, long enough for the machine's VMs to fail over."""


class Machine(SupervisedProcess):
    """One of the ``machines``, whose `plasma server` is kept running as systemd would keep it."""

    stop_grace_s = 60.0

    def __init__(self, plan: MachinePlan, machines: Machines, client: Client, reporter: Reporter) -> None:
        self.logs = plan.run_dir / "log"
        self._server = Server(plan, machines, self.logs / "server.log")
        self._machines = machines
        self._client = client
        self._booted_ns = time.time_ns()
        self._ended_roles: set[str] = set()
        super().__init__(plan.name, self._server.process, reporter)

    @property
    def pid(self) -> int:
        """The PID of the machine's init process. Killing it simulates a power cut."""
        return self._machines.pid(self.name)

    async def spawn(self) -> None:
        if not self._machines.running(self.name):
            await self._machines.power_on(self.name)
            self._booted_ns = time.time_ns()
        self._server.start()

    async def probe(self) -> bool:
        """Return whether all roles are ready, and its host and storage server have registered in the store."""
        if self._server.problems():
            return False
        plan = self._server.plan
        try:
            if "host" in plan.roles:
                record = (await self._client.get(HOSTS + self.name)).first
                if record is None or decode_record(record.value, HostRecord).started_ns < self._booted_ns:
                    return False
            servers = [decode_record(kv.value, DiskServer) for kv in await self._client.get(SERVERS, prefix=True)]
        except ClientError:
            return False
        return "pool" not in plan.roles or any(server.address.startswith(f"{plan.address}:") for server in servers)

    def ready_message(self, took: str) -> str:
        return f"{self.name} ready after {took} (its first process is {self.pid})"

    def progress(self) -> int:
        return sum(role.state != "waiting" for role in self._server.roles().values())

    def cannot_run(self) -> bool:
        return self.gave_up or RoleProblem.REFUSED in {role.problem_kind for role in self._server.roles().values()}

    def problem_log(self) -> Path:
        roles = self._server.roles().values()
        suspects = [role.name for state in ("ended", "starting") for role in roles if role.state == state]
        return self._server.role_log(suspects[0]) if suspects else self.process.log_path

    def report_changes(self) -> None:
        ended = {role.name: role.problem for role in self._server.roles().values() if role.state == "ended"}
        for role in ended.keys() - self._ended_roles:
            log = self._server.role_log(role)
            self.reporter.say(f"{role} on {self.name} {ended[role]} and will be restarted; see {log}", color="yellow")
        self._ended_roles = set(ended)

    async def handle_exit(self, code: int, ending: Ending, delay_s: float) -> None:
        if self._has_power():
            await super().handle_exit(code, ending, delay_s)
        else:
            self.reporter.say(f"{self.name} lost power; rebooting in {format_duration(BOOT_S)}", color="yellow")
            await asyncio.sleep(BOOT_S)

    def _has_power(self) -> bool:
        """Return whether init is alive. It leaves its namespaces before the other processes die, but exits last."""
        return self._machines.running(self.name) and os.path.exists(f"/proc/{self.pid}/ns/net")
