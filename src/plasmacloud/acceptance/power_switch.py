"""Runs the operator's commands that switch a machine off and on.

One shell in a session of its own runs both. It switches the machine on when its standard input is closed, which also
happens when the test dies, or else after a deadline. The commands may contain passwords, so they are never recorded.
"""

import contextlib
import os
import shlex
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable
from typing import IO, Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.waiting import Polling

PLACEHOLDER: Final = "{machine}"
COMMAND_S: Final = 120
_OFF_FAILED: Final = 3
_SCRIPT: Final = f"""
switch() {{ timeout -k 5 {COMMAND_S} sh -c "$1" </dev/null; }}
if ! switch "$POWER_OFF"; then switch "$POWER_ON"; exit {_OFF_FAILED}; fi
timeout "$1" cat
switch "$POWER_ON" || exit 1
"""


@contextlib.asynccontextmanager
async def powered_off(
    machine: str, off: str, on: str, limit_s: float, show: Callable[[str], None]
) -> AsyncIterator[Callable[[], bool]]:
    """Keep a machine off during the block, but for at most ``limit_s``. Raises `PlasmaError` if a command fails.

    The block gets a function that tells whether both commands have ended. ``show`` receives their output.
    """
    commands = {"POWER_OFF": off, "POWER_ON": on}
    variables = {name: command.replace(PLACEHOLDER, shlex.quote(machine)) for name, command in commands.items()}
    with tempfile.TemporaryFile() as output:  # Unlike a terminal or a pipe, a file outlives this process.
        shell = _start_shell(variables, limit_s, output)
        assert shell.stdin is not None
        try:
            yield lambda: shell.poll() is not None
        finally:
            shell.stdin.close()
            async for _ in Polling(2 * COMMAND_S + 20, 0.05):
                if shell.poll() is not None:
                    break
            output.seek(0)
            if text := output.read(2000).decode(errors="replace").strip():
                show(text)
            if shell.returncode != 0:
                show(f"==> Check that {machine} is switched on.")
    if shell.returncode != 0:
        option = "--power-off" if shell.returncode == _OFF_FAILED else "--power-on"
        raise PlasmaError(f"the command of {option} failed for {machine}")


def _start_shell(variables: dict[str, str], limit_s: float, output: IO[bytes]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        ["sh", "-c", _SCRIPT, "power-switch", str(limit_s)],
        env=os.environ | variables,
        stdin=subprocess.PIPE,
        stdout=output,
        stderr=output,
        start_new_session=True,
    )
