"""Runs the `login_script` through a guest agent, in short steps that delay neither a freeze nor a health check."""

import time
from collections.abc import Awaitable, Callable
from typing import Final

from plasmacloud.client import ClientError
from plasmacloud.vmc.host.qemu import guest_agent
from plasmacloud.vmc.host.qemu.guest_agent import GuestAgentError, GuestAgentRefused, ScriptStatus
from plasmacloud.vmc.model.login_script import STILL_BOOTING, login_script
from plasmacloud.vmc.model.records import CloudInit, VmSpec

_FINISH_WITHIN_S: Final = 300.0
_RETRY_S: Final = 60.0
_BOOT_RETRY_S: Final = 5.0

ReadSeed = Callable[[VmSpec], Awaitable[CloudInit | None]]


class LoginUpdate:
    """The script of one guest. A further change waits for the running script, so that it cannot be overtaken."""

    def __init__(self, agent_path: str, read_seed: ReadSeed) -> None:
        self._agent_path, self._read_seed = agent_path, read_seed
        self.pid: int | None = None
        self._serial = 0
        self._due_s = 0.0  # the deadline of the running script, or else the time of the next attempt

    async def step(self, spec: VmSpec) -> tuple[int, str] | None:
        """Start or poll the script. Once it has ended, return its serial number and its problem, if any."""
        try:
            if self.pid is None:
                await self._start(spec)
                return None
            status = await guest_agent.call(self._agent_path, "guest-exec-status", ScriptStatus, {"pid": self.pid})
        except GuestAgentRefused as error:
            return self._end(str(error))
        except (GuestAgentError, ClientError):
            return None
        if not status.exited:
            return self._end("the script in the guest does not finish") if time.monotonic() > self._due_s else None
        if status.exitcode == STILL_BOOTING:
            self.pid, self._due_s = None, time.monotonic() + _BOOT_RETRY_S
            return None
        output = status.err_data.decode(errors="replace").strip()[-200:]
        return self._end("" if status.exitcode == 0 else f"the script in the guest failed with {output!r}")

    async def _start(self, spec: VmSpec) -> None:
        if spec.login is None or (spec.login.serial == self._serial and time.monotonic() < self._due_s):
            return
        if (seed := await self._read_seed(spec)) is not None:
            self._serial, self._due_s = spec.login.serial, time.monotonic() + _BOOT_RETRY_S
            self.pid = await guest_agent.start_script(self._agent_path, login_script(seed, spec.login, at_boot=False))
            self._due_s = time.monotonic() + _FINISH_WITHIN_S

    def _end(self, problem: str) -> tuple[int, str]:
        self.pid, self._due_s = None, time.monotonic() + _RETRY_S
        return self._serial, problem
