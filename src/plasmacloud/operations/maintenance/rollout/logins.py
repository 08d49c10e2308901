"""Runs the `receiver` on the cluster's machines: directly on this one, and through SSH on the others."""

import asyncio
import collections
import contextlib
import hashlib
import os
import re
import shlex
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from subprocess import PIPE, STDOUT
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.members import ListedMachine

_SSH_OPTIONS: Final = ("-axT", "-oBatchMode=yes", "-oConnectTimeout=20", "-oServerAliveInterval=15")
_SSH_FAILED: Final = 255
_ADDRESS: Final = re.compile(r"[A-Za-z0-9:][A-Za-z0-9:._-]*")
_STAGE_S: Final = 3600.0
_LINES: Final = 6


class Staged(NamedTuple):
    """A release that is installed on a machine, and whether the machine already runs it."""

    environment: str
    version: str
    is_accepted: bool


class Logins:
    """Installs and starts ``source`` on machines. ``ssh`` is a command that takes an address and a shell command."""

    def __init__(self, source: Path, own: MachineConfig, config: Path, ssh: Sequence[str]) -> None:
        self._source, self._own_name, self._config = source.absolute(), own.name, config.absolute()
        self._key = pki.key_digest(Path(own.pki, f"{own.name}.crt")) if own.pki else ""
        self._ssh = [*ssh, *(_SSH_OPTIONS if Path(ssh[0]).name == "ssh" else ())]
        self._program = Path(__file__).with_name("receiver.py").read_text()
        self._digest = ""
        if source.is_file():
            with source.open("rb") as file:
                self._digest = hashlib.file_digest(file, "sha256").hexdigest()

    async def stage(self, machine: ListedMachine) -> Staged:
        """Copy, verify, install and check the release. Raises `PlasmaError`."""
        lines: collections.deque[str] = collections.deque(maxlen=_LINES)
        words, package = ("stage", str(self._source), self._digest), self._source if self._digest else None
        try:
            async with asyncio.timeout(_STAGE_S):
                status = await self._run(machine, words, lines.append, package)
        except TimeoutError:
            raise PlasmaError("the installation has not finished within an hour") from None
        for line in () if status else lines:
            with contextlib.suppress(msgspec.MsgspecError):  # A login may print other lines too.
                return msgspec.json.decode(line, type=Staged)
        hint = f"the login to {machine.address} must reach root, directly or with sudo, without any question; see --ssh"
        is_refused = status == _SSH_FAILED or any("sudo:" in line for line in lines)
        raise PlasmaError(" ".join(lines) or f"exit status {status}", hint=hint if is_refused else None)

    async def switch(
        self, machine: ListedMachine, staged: Staged, flags: Sequence[str], say: Callable[[str], None]
    ) -> int:
        """Run `upgrade-machine`, whose own waits are limited, and return its exit status. Raises `PlasmaError`."""
        return await self._run(machine, ("switch", staged.environment, *flags), say, None)

    def command(self, machine: ListedMachine, words: Sequence[str]) -> list[str]:
        """Return the command line. Any machine may have written the name and the address, so they are only data."""
        arguments = ["-I", "-c", self._program, str(self._config), machine.name, self._key, *words]
        if machine.name == self._own_name:
            return [sys.executable, *arguments]
        if not _ADDRESS.fullmatch(machine.address):
            raise ConfigError(f"{machine.address!r} is not a valid address")
        python = f'"$(command -v python3.{sys.version_info.minor} || echo python3)"'
        sudo = f'$([ "$(id -u)" = 0 ] || [ -w {shlex.quote(str(self._config))} ] || echo sudo -n)'
        return [*self._ssh, machine.address, f"exec {sudo} {python} {shlex.join(arguments)}"]

    async def _run(
        self, machine: ListedMachine, words: Sequence[str], say: Callable[[str], None], package: Path | None
    ) -> int:
        argv, process = self.command(machine, words), None
        environment = {name: value for name, value in os.environ.items() if name != "PLASMA_SERVER_CONFIG"}
        try:
            with (package or Path(os.devnull)).open("rb") as stdin:
                process = await asyncio.create_subprocess_exec(
                    *argv, stdin=stdin, stdout=PIPE, stderr=STDOUT, env=environment, start_new_session=True
                )
            assert process.stdout is not None
            async for line in process.stdout:
                say(line.decode(errors="replace").rstrip())
            return await process.wait()
        except (OSError, ValueError) as error:
            raise PlasmaError(f"cannot run {argv[0]}: {error}") from error
        finally:
            if process is not None and process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
