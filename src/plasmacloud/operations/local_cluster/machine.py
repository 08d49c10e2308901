"""A simulated machine of `plasma up --vms`, with its power state and the programs that start when it boots."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.restart_policy import Ending, Restarts, describe_ending
from plasmacloud.base.units import format_duration
from plasmacloud.operations.local_cluster.reporter import Reporter
from plasmacloud.sandbox.network.machines import Machines

BOOT_S = 15.0
"""The reboot delay after a power loss, long enough for the machine's VMs to fail over."""


class _Program:
    def __init__(self, name: str, argv: Sequence[str], log_path: Path) -> None:
        self.name = name
        self.argv = argv
        self.process = ManagedProcess(name, argv, log_path=log_path)
        self.restarts = Restarts()
        self.started_at = 0.0
        self.restart_at: float | None = None  # None while running or after giving up
        self.gave_up = False
        self.ended_before = False  # seen dead on the last check; the cause may be a power loss


class Machine:
    """A simulated machine. ``programs`` maps names to command lines, and times are event loop times."""

    def __init__(
        self, name: str, machines: Machines, programs: Mapping[str, Sequence[str]], logs: Path, reporter: Reporter
    ) -> None:
        self.name = name
        self.boots = 0
        self.boots_at: float | None = None
        self._machines = machines
        self._reporter = reporter
        self._programs = [_Program(program, argv, logs / f"{program}.log") for program, argv in programs.items()]

    @property
    def pid(self) -> int:
        """The PID of the machine's init process. Killing it simulates a power cut."""
        return self._machines.pid(self.name)

    @property
    def logs(self) -> list[Path]:
        return [program.process.log_path for program in self._programs]

    @property
    def gave_up(self) -> "Path | None":
        """The log file of a program that has failed permanently, or None."""
        return next((program.process.log_path for program in self._programs if program.gave_up), None)

    def start(self, now: float) -> None:
        self.boots += 1
        for program in self._programs:
            self._start(program, now)

    def _start(self, program: _Program, now: float) -> None:
        program.process.argv = [*self._machines.inside(self.name), *program.argv]
        program.process.start()
        program.started_at, program.restart_at, program.ended_before = now, None, False

    async def watch(self, now: float) -> bool:
        """Restart programs that have exited, and return whether the machine has just rebooted."""
        if not self._machines.running(self.name):
            return await self._without_power(now)
        for program in self._programs:
            if program.process.running or program.gave_up:
                continue
            if not program.ended_before:
                program.ended_before = True
            elif program.restart_at is None:
                self._ended(program, now)
            elif now >= program.restart_at:
                self._start(program, now)
        return False

    async def _without_power(self, now: float) -> bool:
        if self.boots_at is None:
            self.boots_at = now + BOOT_S
            self._reporter.say(f"{self.name} lost power; rebooting in {format_duration(BOOT_S)}", color="yellow")
        elif now >= self.boots_at:
            self.boots_at = None
            await self._machines.power_on(self.name)
            for program in self._programs:
                program.process.kill()
            self.start(now)
            return True
        return False

    def _ended(self, program: _Program, now: float) -> None:
        code = program.process.returncode
        assert code is not None
        ending, wait_s = program.restarts.ended(code, now - program.started_at)
        told = f"{program.name} on {self.name} {describe_ending(code)}"
        if ending is Ending.GIVE_UP:
            program.gave_up = True
            self._reporter.say(f"{told} and will not be restarted; see {program.process.log_path}", color="red")
        else:
            program.restart_at = now + wait_s
            self._reporter.say(f"{told}; restarting in {format_duration(wait_s)}", color="yellow")

    async def stop(self, program: str, grace_s: float) -> None:
        """Stop a program gracefully, if this machine has it."""
        for each in self._programs:
            if each.name == program:
                await each.process.stop_async(grace_s)

    def kill(self) -> None:
        for program in self._programs:
            program.process.kill()
