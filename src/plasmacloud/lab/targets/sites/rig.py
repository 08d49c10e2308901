"""Two separate clusters in namespaces, with a delay on every link between them."""

import asyncio
import secrets
import shutil
from pathlib import Path
from typing import Final

from plasmacloud.base.process import free_ports
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.cluster.operator_rig import OperatorRig
from plasmacloud.sandbox.cloud.local_cloud import CloudError, CommandResult, LocalCloud
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS, CloudPlan, MachinePlan, roles
from plasmacloud.sandbox.network.base import LOOPBACK, DirectedLink
from plasmacloud.sandbox.network.impairment import Impairment
from plasmacloud.sandbox.network.machines import Machines

HOSTS: Final = {"a": ("a1", "a2", "a3"), "b": ("b1", "b2", "b3")}
DELAY: Final = Impairment(delay_ms=25)
METRICS_PORT, OBJECTS_PORT = 7400, 9000


class Site:
    """A closed cluster with its own CA. Commands, clients and the other site all use its first machine."""

    def __init__(self, name: str, cloud: LocalCloud, forwarded_ports: dict[int, int], logs: Path) -> None:
        self.name, self.cloud = name, cloud
        self.directory = cloud.plan.founder.directory.parent
        """The directory with all files of the site. It is emptied when the site is replaced."""
        self.directory.mkdir(parents=True, exist_ok=True)
        self.ca = cloud.plan.founder.pki / "ca.crt"
        self._loopback_ports = {port: loopback for loopback, port in forwarded_ports.items()}
        self._logs = logs
        self._boots = 0

    def url(self, port: int) -> str:
        """Return the URL of a service for the machines of both sites."""
        return f"https://{self.cloud.plan.founder.address}:{port}"

    def lab_url(self, port: int) -> str:
        """Return the URL of a service for the lab's own process."""
        return f"https://{LOOPBACK}:{self._loopback_ports[port]}"

    async def run(self, *arguments: str | Path) -> CommandResult:
        """Run a `plasma` command, and return its exit status and output."""
        result = await self.cloud.run(*arguments)
        with (self._logs / "operator.log").open("a") as log:
            log.write(f"{self.name}$ {' '.join(map(str, arguments))}\n{result.output[:4000]}[exit {result.status}]\n")
        return result

    async def plasma(self, *arguments: str | Path) -> str:
        """Run a `plasma` command that must succeed, and return its output."""
        status, output = await self.run(*arguments)
        if status:
            title = " ".join(map(str, arguments[:3]))
            raise WaitTimeout(f"plasma {title} exited with {status} at site {self.name}: {output.strip()[-500:]}")
        return output

    async def start(self) -> None:
        """Boot the machines and wait for their roles. With empty disks, they form a new cluster."""
        assert self.cloud.machines is not None
        self._boots += 1
        for host in self.cloud.servers:
            await self.cloud.machines.power_on(host)
        try:
            await self.cloud.start()
        except CloudError as error:
            raise WaitTimeout(str(error)) from error

    async def wipe(self) -> None:
        """Delete all files of a site that is powered off."""
        self.keep_logs()
        for path in list(self.directory.iterdir()):
            if path.is_dir():
                await asyncio.to_thread(shutil.rmtree, path)
            elif not path.is_socket():  # The new machines register there for the tracking of their writes.
                path.unlink()

    def keep_logs(self) -> None:
        (directory := self._logs / f"site-{self.name}" / f"boot-{self._boots}").mkdir(exist_ok=True)
        self.cloud.copy_role_logs(directory)


class SitesRig(OperatorRig):
    """The sites ``first`` and ``second``."""

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> None:
        super().__init__(plan, data, recorder)
        loopback = iter(free_ports(2 * len(HOSTS)))
        ports = {hosts[0]: {next(loopback): port for port in (METRICS_PORT, OBJECTS_PORT)} for hosts in HOSTS.values()}
        self.machines = Machines([host for hosts in HOSTS.values() for host in hosts], self._logs, ports)
        self.first, self.second = (self._site(name, ports[hosts[0]]) for name, hosts in HOSTS.items())

    async def delay_links(self) -> None:
        pairs = [(near, far) for near in HOSTS["a"] for far in HOSTS["b"]]
        await self.machines.impair((DirectedLink(*ends) for pair in pairs for ends in (pair, pair[::-1])), DELAY)

    def _site(self, name: str, ports: dict[int, int]) -> Site:
        machines = tuple(
            MachinePlan(
                host,
                self.machines.address(host),
                self.data.absolute() / name / host,
                roles("store", "objects", metrics={"token-file": self.metrics_token_file(name)}),
                environment=LONG_TIMERS,  # The scenario measures no election, and six machines share the CPU.
            )
            for host in HOSTS[name]
        )
        (logs := self._logs / f"site-{name}").mkdir()
        cloud = LocalCloud(CloudPlan(machines), logs, self.machines, timeout_s=2 * self.plan.recovery_deadline_s)
        self.metrics_token_file(name).touch(0o600)
        self.metrics_token_file(name).write_text(secrets.token_hex(16))
        return Site(name, cloud, ports, self._logs)

    def metrics_token_file(self, site: str) -> Path:
        return self.data.absolute() / f"{site}.token"

    def _close(self) -> None:
        try:
            self.first.keep_logs()
            self.second.keep_logs()
            self.machines.close()
        finally:
            self.first.cloud.close()
            self.second.cloud.close()
