"""Restarts the roles of this machine that still use other addresses than its configuration file."""

import contextlib
import os
import signal
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.base.waiting import Polling
from plasmacloud.cluster.links.interfaces import check_networks, is_local
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.machine_file import write_machine
from plasmacloud.cluster.supervisor.machine_state import read_state, running_supervisor
from plasmacloud.cluster.supervisor.supervisor import Role

_STEP_S: Final = 180.0
_POLL_S: Final = 0.3

ReadServer = Callable[[Path], tuple[MachineConfig, list[Role]]]


class ChangeUnfinished(PlasmaError):
    """The configuration has the new addresses, but the machine does not use all of them yet."""

    exit_code = ExitCode.INCOMPLETE


def check_new_config(config: Path, text: str, new: MachineConfig, read: ReadServer) -> None:
    """Raise `ConfigError` unless the machine has the ``new`` addresses, and could start with the file ``text``."""
    if not is_local(new.address):
        raise ConfigError(f"{new.address!r} is not an address of this machine", hint="configure it on an interface")
    check_networks(new.address, new.second_address, new.storage_address)
    draft = config.with_suffix(".draft")
    write_machine(draft, text)
    try:
        read(draft)
    finally:
        draft.unlink()


async def until_done(step: Callable[[], Awaitable[str]]) -> None:
    """Repeat a step until it returns no problem. Raises `ChangeUnfinished`."""
    async for _ in Polling(_STEP_S, _POLL_S):
        if not (problem := await step()):
            return
    raise ChangeUnfinished(
        f"the change has not finished after {_STEP_S:.0f} s: {problem}",
        hint="see `journalctl -u plasma`; then repeat the command, or run it with the old addresses",
    )


class ConfiguredRoles:
    """The roles that a machine's file describes, compared with those that run."""

    def __init__(self, machine: MachineConfig, roles: Iterable[Role]) -> None:
        self._run_dir = machine.run_dir
        self.by_name = {role.name: role for role in roles}

    def reload(self, say: Callable[[str], None]) -> None:
        """Make the supervisor restart the outdated roles, except the host. Raises `ChangeUnfinished`."""
        if not (supervisor := running_supervisor(self._run_dir)):
            raise ChangeUnfinished(
                "the new addresses are configured, but `plasma server` is not running",
                hint="run `systemctl start plasma`, then repeat the command",
            )
        if outdated := self.outdated():
            say(f"restarting {', '.join(outdated)}")
        os.kill(supervisor, signal.SIGUSR1)  # A role that has failed to bind its old address has no process.

    def outdated(self) -> dict[str, int]:
        """Return the PIDs of the roles that were started with other addresses."""
        state, outdated = read_state(self._run_dir), {}
        for role in state.roles if state else ():
            with contextlib.suppress(OSError):
                argv = os.fsdecode(Path(f"/proc/{role.pid}/cmdline").read_bytes()).split("\0")
                if role.name in self.by_name and _address_flags(argv) != _address_flags(self.by_name[role.name].argv):
                    outdated[role.name] = role.pid
        return outdated

    def stop_outdated_host(self) -> None:
        """Stop the host role, which a reload never does. The supervisor starts it again with the new flags."""
        if pid := self.outdated().get("host"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)

    async def why_not_ready(self, names: Iterable[str]) -> str:
        """Return the first problem of these roles, or "" if all work with their new addresses."""
        outdated, state = self.outdated(), read_state(self._run_dir)
        reports = {role.name: role for role in state.roles} if state else {}
        for name in filter(self.by_name.__contains__, names):
            if name in outdated or name not in reports or not reports[name].pid:
                return f"the {name} role has not restarted"
            if problem := reports[name].problem or await self.by_name[name].test():
                return f"{name}: {problem}"
        return ""


def _address_flags(argv: Sequence[str]) -> set[tuple[str, str]]:
    return {it for it in pairwise(argv) if it[0].startswith(("--listen", "--moved")) or it[0].endswith("-address")}
