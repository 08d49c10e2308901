"""One machine of `plasma up --vms`: its power, and the programs that run on it, which start when it does."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.restart_policy import Ending, Restarts, describe_ending
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common.errors import say
from plasmacloud.lab.sandbox.network.machines import Machines

BOOT_S = 15.0
"""A machine that lost its power is back after so long: by then its virtual machines run elsewhere."""


class _Program:
    def __init__(self, name: str, argv: Sequence[str], log_path: Path) -> None:
        self.name = name
        self.argv = argv
        self.process = ManagedProcess(name, argv, log_path=log_path)
        self.restarts = Restarts()
        self.started_at = 0.0
        self.restart_at: float | None = None  # None: running, or given up
        self.gave_up = False
        self.ended_before = False  # at the last look; with the power of the machine, perhaps


class Machine:
    """``programs``: their command lines by name. Times are those of the event loop."""

    def __init__(self, name: str, machines: Machines, programs: Mapping[str, Sequence[str]], logs: Path) -> None:
        self.name = name
        self.boots = 0
        self.boots_at: float | None = None
        self._machines = machines
        self._programs = [_Program(program, argv, logs / f"{program}.log") for program, argv in programs.items()]

    @property
    def pid(self) -> int:
        """Of the first process: killing it takes the machine's power."""
        return self._machines.pid(self.name)

    @property
    def logs(self) -> list[Path]:
        """What its programs say."""
        return [program.process.log_path for program in self._programs]

    @property
    def gave_up(self) -> "Path | None":
        """The log of a program that cannot run and is not started again."""
        return next((program.process.log_path for program in self._programs if program.gave_up), None)

    def start(self, now: float) -> None:
        """Start all programs."""
        self.boots += 1
        for program in self._programs:
            self._start(program, now)

    def _start(self, program: _Program, now: float) -> None:
        program.process.argv = [*self._machines.inside(self.name), *program.argv]
        program.process.start()
        program.started_at, program.restart_at, program.ended_before = now, None, False

    async def watch(self, now: float) -> bool:
        """Start again what has ended. True: the machine has just been started again."""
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
            say(f"{self.name} has lost its power; it boots again in {format_duration(BOOT_S)}", color="yellow")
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
            say(f"{told} and is not started again; see {program.process.log_path}", color="red")
        else:
            program.restart_at = now + wait_s
            say(f"{told}; starting it again in {format_duration(wait_s)}", color="yellow")

    async def stop(self, program: str, grace_s: float) -> None:
        """End one program in order. Does nothing for one that does not run here."""
        for each in self._programs:
            if each.name == program:
                await each.process.stop_async(grace_s)

    def kill(self) -> None:
        """End everything at once."""
        for program in self._programs:
            program.process.kill()
