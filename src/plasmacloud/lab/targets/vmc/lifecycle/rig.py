"""The rig of `vm-lifecycle`: runs an operator's commands on the machines, and follows the UEFI guests' consoles."""

import asyncio
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.guests import uefi_ticker
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.guest_load import POLL_S, Counted, GuestLoad
from plasmacloud.lab.targets.vmc.hosts import Hosts
from plasmacloud.lab.targets.vmc.lifecycle.checks import disk_flaws
from plasmacloud.lab.targets.vmc.lifecycle.observations import BOOTS, COMMANDS, DISKS, BootSeen, CommandSeen, DiskSeen
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.sandbox.network.machines import Machines

COMMAND_S: Final = 180.0


class UefiTicks(GuestLoad):
    """Reads the console logs of guests on every host. A power cut leaves these logs intact."""

    unit = "tick"

    def __init__(self, console_of: Callable[[str, str], Path | None], recorder: Recorder) -> None:
        super().__init__((), recorder)
        self.boots: list[BootSeen] = []
        self._console_of = console_of
        self._positions: dict[Path, int] = {}
        self._found: dict[Path, list[tuple[int, int]]] = {}

    def watch(self, vm: str) -> None:
        self.newest[vm], self.seen[vm] = Counted(), 0

    def boots_of(self, vm: str) -> list[BootSeen]:
        return [boot for boot in self.boots if boot.vm == vm]

    async def _read(self) -> None:
        before_ns = time.monotonic_ns()
        while True:
            now_ns = time.monotonic_ns()
            for vm in self.newest:
                for host in names.HOSTS:
                    if (path := self._console_of(host, vm)) is not None:
                        self._read_log(vm, host, path, before_ns, now_ns)
            before_ns = now_ns
            await asyncio.sleep(POLL_S)

    def _read_log(self, vm: str, host: str, path: Path, before_ns: int, now_ns: int) -> None:
        with path.open("rb") as log:
            log.seek(self._positions.get(path, 0))
            data = log.read()
            lines = data[: data.rfind(b"\n") + 1]
        self._positions[path] = self._positions.get(path, 0) + len(lines)
        if b"BdsDxe" in lines:  # The firmware starts a program, so an interrupted list of disks is void.
            self._found.pop(path, None)
        for line in uefi_ticker.parse_console(lines):
            if line.kind == "disk":
                self._found.setdefault(path, []).append((line.size_bytes, line.number))
            elif line.kind == "boot":
                self.boots.append(BootSeen(self.trial, vm, tuple(self._found.pop(path, ()))))
            elif boots := self.boots_of(vm):  # After a live migration, a boot continues in another log.
                boots[-1].last_tick = max(boots[-1].last_tick, line.number)
                self._saw(vm, host, Counted(boots[-1].last_tick, len(boots), now_ns), before_ns)


class LifecycleRig(VmRig):
    """A `VmRig` that starts without VMs."""

    boot_s = 60.0

    def __init__(self, plan: ScenarioPlan, recorder: Recorder, machines: Machines, hosts: Hosts) -> None:
        super().__init__(plan, recorder, machines, hosts)
        self.vms = ()
        self.guests = self.workload = UefiTicks(hosts.console_file, recorder)
        self._commands: list[ManagedProcess] = []

    async def stop(self) -> None:
        for process in self._commands:
            process.kill()
        await super().stop()
        for boot in self.guests.boots:
            self.recorder.append(BOOTS, boot)

    def begin(self, *words: str, avoiding: str = "") -> ManagedProcess:
        """Start a `plasma` command that prefers the store members on other machines than ``avoiding``."""
        running = [host for host in names.HOSTS if self.machines.running(host)]
        ordered, tls = sorted(running, key=lambda host: host == avoiding), self.hosts.tls
        endpoints = ",".join(self.hosts.cloud.servers[host].plan.store_endpoint for host in ordered)
        store = f"--endpoints={endpoints}", f"--cacert={tls.authority}", f"--cert={tls.certificate}", f"--key={tls.key}"
        argv, env = self.hosts.command(names.CLIENT, *store, *words)
        process = ManagedProcess(" ".join(words), argv, log_path=self._output(len(self._commands)), env=env)
        self._commands.append(process)
        process.start()
        return process

    async def finish(self, process: ManagedProcess, *, interrupted: bool = False) -> bool:
        """Wait for a command, record it, and return whether it succeeded."""
        try:
            status = await process.wait_async(COMMAND_S)
        except ProcessError as error:
            raise WaitTimeout(f"`plasma {process.name}` did not end within {COMMAND_S:g} s") from error
        printed = self._output(self._commands.index(process)).read_text(errors="replace").rstrip("\n")
        transcript = f"$ plasma {process.name}\n{printed}\nexit status {status}"
        self.note(transcript)
        self.recorder.append(COMMANDS, CommandSeen(self.trial, transcript, status, interrupted))
        return status == 0

    async def run(self, *words: str) -> bool:
        return await self.finish(self.begin(*words))

    async def inspect(self, vm: str, sizes: Mapping[str, int], first_ticks: Mapping[int, int]) -> None:
        """Export and check each disk of a running VM. ``first_ticks`` is by position in ``sizes``."""
        acknowledged, seen = self.guests.newest[vm].counter, self.guests.boots_of(vm)[-1].found
        files = {disk: self.hosts.data / f"export-{disk}.raw" for disk in sizes}
        exports = {disk: self.begin("vm", "export-disk", vm, str(files[disk]), "--disk", disk) for disk in sizes}
        for position, (disk, wanted) in enumerate(sizes.items()):
            if await self.finish(exports[disk]):
                data = files[disk].read_bytes()
                files[disk].unlink()
                flaws = disk_flaws(data, acknowledged, first_ticks.get(position, 1))
                self.recorder.append(
                    DISKS, DiskSeen(self.trial, vm, disk, wanted, len(data), wanted in dict(seen), flaws)
                )

    def _output(self, number: int) -> Path:
        return self.hosts.data / f"command-{number}.out"
