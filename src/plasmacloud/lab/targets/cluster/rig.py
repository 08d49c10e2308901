"""Machines in namespaces, on which the lab enters an operator's commands."""

import asyncio
import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.release_levels import LEVEL
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.cluster import remote_shell
from plasmacloud.lab.targets.cluster.operator_rig import OperatorRig
from plasmacloud.sandbox.cloud.local_cloud import CloudError, LocalCloud
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS, CloudPlan, MachinePlan, roles
from plasmacloud.sandbox.cloud.server import Server
from plasmacloud.sandbox.network.machines import Machines

NAMES: Final = ("h1", "h2", "h3")
_STATUS_S: Final = 2.0


class ClusterRig(OperatorRig):
    """The machines and their `plasma server` processes. Methods raise `WaitTimeout` if the cluster fails a step."""

    def __init__(
        self, plan: ScenarioPlan, data: Path, recorder: Recorder, role_names: Sequence[str], others: Sequence[str] = ()
    ) -> None:
        """``others`` are further machines on the network, which do not join the cluster."""
        super().__init__(plan, data, recorder)
        self.roles_flag = ("--roles", ",".join(role_names))
        self.names = tuple(f"h{number + 1}" for number in range(plan.nodes))
        self.machines = Machines((*self.names, *others), self._logs)
        settings = LONG_TIMERS if plan.untimed or plan.nodes > len(NAMES) else {}
        machines = tuple(
            MachinePlan(
                name,
                self.machines.address(name),
                data.absolute() / name,
                {} if name in others else roles(*role_names),
                environment=settings,
            )
            for name in (*self.names, *others)
        )
        self._cloud = LocalCloud(CloudPlan(machines), self._logs, self.machines, timeout_s=2 * plan.recovery_deadline_s)
        self._servers = self._cloud.servers
        self._boots = 1
        self._shells: dict[str, ManagedProcess] = {}

    def _close(self) -> None:
        try:
            self._keep_logs()
            self.machines.close()
        finally:
            for shell in self._shells.values():
                shell.kill()
            self._cloud.close()

    # -- commands -------------------------------------------------------------------------------------------------

    def use_python(self, host: str, python: Path) -> None:
        """Run a machine's later commands and supervisors with the interpreter of another release."""
        self._servers[host].plan = replace(self._servers[host].plan, python=str(python))

    def module(self, host: str, module: str, *arguments: str | Path, log: str | Path) -> ManagedProcess:
        """Return a process that runs a Python module on a machine. A relative ``log`` is part of the evidence."""
        return self._python(host, "-m", module, *arguments, log=log)

    def _python(
        self, host: str, flag: str, program: str, *arguments: str | Path, log: str | Path, python: str = sys.executable
    ) -> ManagedProcess:
        argv = [*self.machines.inside(host), python, flag, program, *map(str, arguments)]
        _, environment = self._cloud.command(on=host)
        return ManagedProcess(program, argv, log_path=self._logs / log, env=environment)

    async def run_module(self, host: str, module: str, *arguments: str | Path) -> tuple[int, str]:
        """Run a Python module on a machine, and return its exit status and output."""
        (output := self.data / "module.out").unlink(missing_ok=True)
        process = self.module(host, module, *arguments, log=output.absolute())
        return await process.run(self._cloud.timeout_s), output.read_text(errors="replace")

    async def run(self, host: str, *words: str | Path) -> tuple[int, str]:
        """Run a `plasma` command on a machine, and return its exit status and output."""
        status, output = await self._cloud.run(*words, on=host)
        with (self._logs / "operator.log").open("a") as log:
            log.write(f"{host}$ {' '.join(map(str, words))[:300]}\n{output[:4000]}[exit {status}]\n")
        return status, output

    async def plasma(self, host: str, *words: str | Path) -> str:
        """Run a `plasma` command that must succeed, and return its output."""
        status, output = await self.run(host, *words)
        if status:
            raise WaitTimeout(f"plasma {' '.join(map(str, words[:2]))} exited with {status}: {output.strip()[-500:]}")
        return output

    async def start_upgrade(self, host: str, package: Path, *flags: str, log: str) -> ManagedProcess:
        """Start `plasma cluster upgrade` of a machine's installed release. It logs in through `remote_shell`."""
        folder = self.data.absolute()
        sockets = {name: folder / self.machines.address(name) for name in self.names}
        for name, socket in sockets.items():
            if name not in self._shells or not self._shells[name].running:
                socket.unlink(missing_ok=True)
                self._shells[name] = self._python(
                    name, "-I", remote_shell.__file__, folder, socket.name, log="shells.log"
                )
                self._shells[name].start()
        await self.until(
            "all machines accept logins", lambda: asyncio.to_thread(all, map(Path.exists, sockets.values()))
        )
        ssh = shlex.join([sys.executable, "-I", remote_shell.__file__, str(folder)])
        words = ("cluster", "upgrade", str(package), "--ssh", ssh, "--steady=3s", *flags)
        process = self._python(host, "-m", "plasmacloud", *words, log=log, python=self._servers[host].plan.python)
        process.start()
        self.progress.doing = "upgrading the cluster"
        return process

    async def finish_upgrade(self, process: ManagedProcess) -> str:
        """Wait for a command of `start_upgrade`, which must succeed, and return its output."""
        status = await process.wait_async(self.plan.recovery_deadline_s * (len(self.names) + 1))
        output = process.log_path.read_text(errors="replace")
        if status:
            raise WaitTimeout(f"plasma cluster upgrade exited with {status}: {output.strip()[-800:]}")
        return output

    async def expect_release(self, host: str, environment: Path) -> None:
        """Check that all processes of a machine run a release, and use that release for its later commands."""
        self.use_python(host, python := environment / "bin" / "python")
        state = msgspec.json.decode((self.server(host).plan.run_dir / "state.json").read_bytes())
        processes = {role["name"]: role["pid"] for role in state["roles"]} | {"supervisor": state["supervisor"]}
        for name, pid in processes.items():
            program = (await self.machines.shell(host, f"cat /proc/{pid}/cmdline")).partition("\0")[0]
            text = f"{name} on {host} runs the {Path(program).parent.parent.name} release"
            self.observe("upgraded", text, ok=program == str(python))

    async def ask(self, host: str, *words: str) -> Any:
        return msgspec.json.decode(await self.plasma(host, "-o", "json", *words))

    async def pair_sites(self, first: str, second: str) -> None:
        """Pair the clusters of two machines. The token stays out of the evidence."""
        try:
            token = await self._cloud.plasma("site", "token", on=first)
            await self._cloud.plasma("site", "pair", token.strip(), on=second)
        except CloudError as error:
            raise WaitTimeout(str(error)) from error

    async def until_level_rises(self, host: str) -> None:
        async def has_risen() -> bool:
            return bool((await self.ask(host, "cluster", "level"))["level"] == LEVEL)

        await self.until("the release level rises", has_risen)

    async def until_protected(self) -> None:
        async def is_protected() -> bool:
            await asyncio.sleep(_STATUS_S)
            return (await self.run("h1", "status"))[0] == 0

        await self.until("any machine may die", is_protected)

    # -- machines -------------------------------------------------------------------------------------------------

    def track_writes(self, *role_names: str, hosts: Sequence[str] = ()) -> None:
        """Make power cuts drop the unsynced writes of these roles. Call this before the cluster starts."""
        for host in hosts or self.names:
            for role in role_names:
                self._cloud.track_writes(host, role)

    async def start_cluster(self) -> None:
        """Start a new cluster from generated configurations."""
        self.progress.doing = "starting the cluster"
        try:
            await self._cloud.start()
        except CloudError as error:
            raise WaitTimeout(str(error)) from error

    async def init(self, host: str, *flags: str | Path) -> str:
        """Run `plasma cluster init`, and return what it has printed."""
        self._servers[host].start("cluster", "init", *self._identity(host), *flags)
        return await self.until_logged(self._servers[host].process, "nothing is protected")

    async def init_and_join(
        self,
        everywhere: Sequence[str | Path],
        first: Sequence[str | Path] = (),
        own: Mapping[str, Sequence[str]] | None = None,
    ) -> None:
        """Run `plasma cluster init` and `join` with the flags ``everywhere``, init also with ``first``.

        ``own`` has further flags for each machine.
        """
        own = own or dict.fromkeys(self.names, ())
        tokens = re.findall(r"plasma cluster join (\S+)", await self.init("h1", *everywhere, *own["h1"], *first))
        for _ in self.names[len(NAMES) :]:
            tokens.append((await self.ask("h1", "cluster", "token"))["token"])
        for host, token in zip(self.names[1:], tokens, strict=True):
            self._servers[host].start("cluster", "join", token, *self._identity(host), *everywhere, *own[host])
        for host in self.names[1:]:
            await self.until_logged(self._servers[host].process, f"{host} at {self.machines.address(host)} ")

    async def restart(self, host: str, python: Path) -> None:
        """Stop a machine's `plasma server`, start that of another release, and wait until its roles are ready."""
        server = self._servers[host]
        await server.process.stop_async(self.plan.recovery_deadline_s)
        self.use_python(host, python)
        server.start()
        await self.until_ready(host)

    async def until_ready(self, *hosts: str) -> None:
        async def are_ready() -> bool:
            return not any(self._servers[host].problems() for host in hosts)

        await self.until(f"all roles are ready on {', '.join(hosts)}", are_ready)

    async def terminate_all(self) -> None:
        """Send SIGTERM to every `plasma server` at once, as an orderly power-off does, and wait for them to exit."""
        await self._cloud.stop(self.plan.recovery_deadline_s)
        for host, server in self._servers.items():
            if status := server.process.returncode:
                raise WaitTimeout(f"`plasma server` on {host} exited with {status}")

    async def power_cycle(self, *, wipe: bool = False) -> None:
        """Cut the power of all machines, and boot them with nothing running. ``wipe`` also empties their disks."""
        for proof in await self._cloud.power_off(*self.names):
            if not wipe:
                self.record_dropped(proof.host, proof.dropped)
        self.record_fault("destroy" if wipe else "reboot", *self.names)
        self._keep_logs()
        self._boots += 1
        for host in self.names:
            if wipe:
                await asyncio.to_thread(shutil.rmtree, self.data / host)
            await self.machines.power_on(host)

    async def cut_power(self, host: str) -> None:
        (proof,) = await self._cloud.power_off(host)
        self.record_dropped(host, proof.dropped)
        self.record_fault("power-cut", host)

    async def boot(self, host: str) -> None:
        """Switch a machine on, and wait until its roles are ready."""
        await self._cloud.power_on(host)
        try:
            await self._cloud.wait_ready(host)
        except CloudError as error:
            raise WaitTimeout(str(error)) from error

    async def boot_machines(self) -> None:
        """Switch all machines on, start `plasma server` on them, and wait for the store."""
        for host in self.names:
            await self.machines.power_on(host)
        await self.boot_services()

    async def boot_services(self) -> None:
        """Start `plasma server` everywhere, as systemd would, and wait for the store."""
        for host in self.names:
            self._servers[host].start()

        async def answers() -> bool:
            return (await self.run("h1", "cluster", "members"))[0] == 0

        await self.until("the store answers", answers)

    def server(self, host: str) -> Server:
        return self._servers[host]

    def config(self, host: str) -> Path:
        return self._servers[host].plan.config

    def replicas(self, vm: str) -> list[Path]:
        """Return the files of a VM's root volume."""
        files = self.data.glob(f"h*/pool/disks/{vm}-*.raw")
        return sorted(file for file in files if file.name.count(".") == 1)

    async def current_replicas(self, vm: str) -> list[Path]:
        """Return those `replicas` that the store calls in sync. A former replica's file may still exist."""
        hosts = await self.replica_hosts(vm)
        found = [file for file in self.replicas(vm) if file.parents[2].name in hosts]
        if len(found) != 2:
            raise WaitTimeout(f"{vm} has {len(found)} replicas in sync instead of two")
        return found

    async def replica_hosts(self, vm: str) -> list[str]:
        """Return the machines whose replicas the store calls in sync, the primary first."""
        key = f"/plasmacloud/vmc/v1/copies/{vm}-"
        copies = msgspec.json.decode(await self.plasma("h1", "kv", "get", "--prefix", key, "--print-value-only"))
        servers = [copies["server"], *([copies["replica"]] if copies["in_sync"] else [])]
        return [server.partition("-")[0] for server in servers]

    def consoles(self, vm: str) -> list[bytes]:
        """Return what a VM has printed on each host."""
        return [file.read_bytes() for file in sorted(self.data.glob(f"h*/host/vms/{vm}-*.console"))]

    def _identity(self, host: str) -> list[str | Path]:
        return ["--name", host, "--data-dir", self._servers[host].plan.directory]

    async def until_logged(self, server: ManagedProcess, text: str) -> str:
        """Wait until a running process has printed a text, and return all its output."""

        async def logged() -> bool:
            output = server.log_path.read_text(errors="replace")
            if not server.running:
                raise WaitTimeout(f"{server.name} exited: {output.strip()[-500:]}")
            return text in output

        await self.until(f"{server.name} says {text!r}", logged)
        return server.log_path.read_text(errors="replace")

    def _keep_logs(self) -> None:
        for log in self.data.glob("*/server/log/*.log"):
            shutil.copyfile(log, self._logs / f"{log.parents[2].name}-{log.stem}-boot-{self._boots}.log")
