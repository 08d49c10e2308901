"""Three machines in namespaces, on which the lab enters an operator's commands."""

import asyncio
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from plasmacloud.base.process import ManagedProcess
from plasmacloud.lab.engine.base_rig import Progress
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.sandbox.network.machines import Machines
from plasmacloud.verify.events import AnyEvent, Observed

NAMES: Final = ("h1", "h2", "h3")
MEASUREMENTS: Final = "measurements.json"
_LOOK_S: Final = 0.5
_STATUS_S: Final = 2.0
# The three machines share one disk, so a stall of it stops every member of the store at once. Commands wait that out.
_COMMAND_SETTINGS: Final = {"PLASMA_TIMEOUT": "30s"}


class Measurements(msgspec.Struct):
    """The times of a run, and how many acknowledged writes were checked and how many of them were missing."""

    times: dict[str, list[float]] = {}
    acknowledged: int = 0
    lost: int = 0


class ClusterRig:
    """The machines and their `plasma server` processes. Methods raise `WaitTimeout` if the cluster fails a step."""

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> None:
        self.plan, self.data, self.progress = plan, data, Progress()
        self.workload = Measurements()
        self.python = sys.executable
        self._recorder, self._logs = recorder, recorder.directory / LOGS
        self._logs.mkdir(exist_ok=True)
        data.mkdir(parents=True, exist_ok=True)
        self.machines = Machines(NAMES, self._logs)
        self._servers: dict[str, ManagedProcess] = {}
        self._count = 0

    def record(self, make: Any, *, at_ns: int | None = None, **facts: object) -> AnyEvent:
        event: AnyEvent = make(at_ns=time.monotonic_ns() if at_ns is None else at_ns, trial=0, **facts)
        self._recorder.event(event)
        return event

    def observe(self, what: str, text: str, *, ok: bool) -> None:
        """Record an observation that counts towards the check ``what``."""
        self.record(Observed, what=what, ok=ok, text=text)

    def measure(self, name: str, since_s: float) -> None:
        """Record the milliseconds since a reading of the monotonic clock."""
        self.workload.times.setdefault(name, []).append((time.monotonic() - since_s) * 1000)

    def count_writes(self, what: str, acknowledged: int, lost: int) -> None:
        self.workload.acknowledged += acknowledged
        self.workload.lost += lost
        self.observe("data", f"{what}: {lost} of {acknowledged} are missing", ok=acknowledged > 0 and not lost)

    async def stop(self) -> None:
        try:
            self._keep_logs()
            self.machines.close()
        finally:
            for server in self._servers.values():
                server.kill()
            (self._recorder.directory / MEASUREMENTS).write_bytes(msgspec.json.encode(self.workload))
            self._recorder.flush()

    # -- commands -------------------------------------------------------------------------------------------------

    async def run(self, host: str, *argv: str | Path) -> tuple[int, str]:
        """Run a program on a machine, and return its exit status and output."""
        process = self._process(host, "command", argv, **_COMMAND_SETTINGS)
        process.start()
        try:
            status = await process.wait_async(self.plan.recovery_deadline_s * 2)
        finally:
            process.kill()
        output = process.log_path.read_text(errors="replace")
        process.log_path.unlink()
        with (self._logs / "operator.log").open("a") as log:
            log.write(f"{host}$ {' '.join(map(str, argv[3:]))[:300]}\n{output[:4000]}[exit {status}]\n")
        return status, output

    async def plasma(self, host: str, *words: str | Path) -> str:
        """Run a `plasma` command that must succeed, and return its output."""
        status, output = await self.run(host, self.python, "-m", "plasmacloud", *words)
        if status:
            raise WaitTimeout(f"plasma {' '.join(map(str, words[:2]))} exited with {status}: {output.strip()[-500:]}")
        return output

    async def ask(self, host: str, *words: str) -> Any:
        return msgspec.json.decode(await self.plasma(host, "-o", "json", *words))

    async def until(self, what: str, condition: Callable[[], Awaitable[object]]) -> None:
        self.progress.doing = f"waiting until {what}"
        deadline_s = time.monotonic() + self.plan.recovery_deadline_s
        while not await condition():
            if time.monotonic() > deadline_s:
                raise WaitTimeout(f"timed out waiting until {what}")
            await asyncio.sleep(_LOOK_S)

    async def until_protected(self) -> None:
        async def is_protected() -> bool:
            await asyncio.sleep(_STATUS_S)
            return (await self.run("h1", self.python, "-m", "plasmacloud", "status"))[0] == 0

        await self.until("any machine may die", is_protected)

    # -- machines -------------------------------------------------------------------------------------------------

    async def form_cluster(self, everywhere: Sequence[str | Path], first: Sequence[str | Path] = ()) -> None:
        """Run `plasma cluster init` and `join` with the flags ``everywhere``, and init also with ``first``."""
        self._serve("h1", "cluster", "init", *self._identity("h1"), *everywhere, *first)
        tokens = re.findall(r"plasma cluster join (\S+)", await self._until_said("h1", "nothing is protected"))
        for host, token in zip(NAMES[1:], tokens, strict=True):
            self._serve(host, "cluster", "join", token, *self._identity(host), *everywhere)
        for host in NAMES[1:]:
            await self._until_said(
                host, f"{host} at {self.machines.address(host)} "
            )  # releases word the rest differently

    async def terminate_all(self) -> None:
        """Send SIGTERM to every `plasma server` at once, as an orderly power-off does, and wait for them to exit."""
        for server in self._servers.values():
            server.signal(signal.SIGTERM)
        for host, server in self._servers.items():
            if status := await server.wait_async(self.plan.recovery_deadline_s):
                raise WaitTimeout(f"`plasma server` on {host} exited with {status}")

    async def power_cycle(self, *, wipe: bool = False) -> None:
        """Cut the power of all machines, and boot them with nothing running. ``wipe`` also empties their disks."""
        await self.machines.power_off_all(NAMES)
        self._keep_logs()
        for host in NAMES:
            self._servers.pop(host).kill()
            if wipe:
                await asyncio.to_thread(shutil.rmtree, self.data / host)
            await self.machines.power_on(host)

    async def boot_services(self) -> None:
        """Start `plasma server` everywhere, as systemd would, and wait for the store."""
        for host in NAMES:
            self._serve(host, "server", "--config", self.config(host))

        async def answers() -> bool:
            return (await self.run("h1", self.python, "-m", "plasmacloud", "cluster", "members"))[0] == 0

        await self.until("the store answers", answers)

    def config(self, host: str) -> Path:
        return self.data / host / "etc" / "server.toml"

    def replicas(self, vm: str) -> list[Path]:
        """Return the files of a VM's root volume."""
        files = self.data.glob(f"h?/data/pool/disks/{vm}-*.raw")
        return sorted(file for file in files if file.name.count(".") == 1)

    async def current_replicas(self, vm: str) -> list[Path]:
        """Return those `replicas` that the store calls in sync. A former replica's file may still exist."""
        key = f"/plasmacloud/vmc/v1/copies/{vm}-"
        copies = msgspec.json.decode(await self.plasma("h1", "kv", "get", "--prefix", key, "--print-value-only"))
        servers = [copies["server"], *([copies["replica"]] if copies["in_sync"] else [])]
        hosts = {server.partition("-")[0] for server in servers}
        found = [file for file in self.replicas(vm) if file.parents[3].name in hosts]
        if len(found) != 2:
            raise WaitTimeout(f"{vm} has {len(found)} replicas in sync instead of two")
        return found

    def consoles(self, vm: str) -> list[bytes]:
        """Return what a VM has printed on each host."""
        return [file.read_bytes() for file in sorted(self.data.glob(f"h?/data/host/vms/{vm}-*.console"))]

    def _identity(self, host: str) -> list[str | Path]:
        return ["--name", host, "--data-dir", self.data / host / "data"]

    def _serve(self, host: str, *words: str | Path) -> None:
        self._servers[host] = self._process(host, host, (self.python, "-m", "plasmacloud", *words))
        self._servers[host].start()

    def _process(self, host: str, name: str, argv: Sequence[str | Path], **settings: str) -> ManagedProcess:
        self._count += 1
        kept = ("PLASMA_QEMU", "PLASMA_ACCELERATOR")
        env = {key: value for key, value in os.environ.items() if not key.startswith("PLASMA_") or key in kept}
        env |= {"PLASMA_SERVER_CONFIG": str(self.config(host)), "NO_COLOR": "1", **settings}
        words = [*self.machines.inside(host), *map(str, argv)]
        return ManagedProcess(name, words, log_path=self._logs / f"{name}-{self._count}.log", env=env)

    async def _until_said(self, host: str, text: str) -> str:
        server = self._servers[host]

        async def said() -> bool:
            output = server.log_path.read_text(errors="replace")
            if not server.running:
                raise WaitTimeout(f"{host} exited: {output.strip()[-500:]}")
            return text in output

        await self.until(f"{host} says {text!r}", said)
        return server.log_path.read_text(errors="replace")

    def _keep_logs(self) -> None:
        for log in self.data.glob("h?/data/server/log/*.log"):
            shutil.copyfile(log, self._logs / f"{log.parents[3].name}-{log.stem}-until-{self._count}.log")
