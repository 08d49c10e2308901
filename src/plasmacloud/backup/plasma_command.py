"""Run `plasma` as a subprocess, so that backups are verified with the commands that an operator would use."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.process import launch
from plasmacloud.base.waiting import wait_until

PLASMA: Final = (sys.executable, "-m", "plasmacloud")
_REAP_S: Final = 10.0
_POLL_S: Final = 0.02


class CommandFailed(PlasmaError):
    """A `plasma` subprocess failed or timed out."""


def environment() -> dict[str, str]:
    """Return this process's environment without the ``PLASMA_*`` settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith("PLASMA_")}


async def run_plasma_json(arguments: Sequence[str], timeout_s: float) -> dict[str, Any]:
    """Run a `plasma` command and return its JSON output. Raises `CommandFailed`."""
    what = f"plasma {' '.join(arguments[:3])}"

    async def has_exited() -> bool:
        return process.poll() is not None

    with tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
        argv = [*PLASMA, *arguments, "-o", "json"]
        process = launch(argv, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, env=environment())
        try:
            if not await wait_until(has_exited, timeout_s, _POLL_S):
                raise CommandFailed(f"{what} did not finish within {timeout_s:.0f} s")
        finally:
            if process.poll() is None:
                process.kill()
                await wait_until(has_exited, _REAP_S)
        stdout.seek(0)
        stderr.seek(0)
        output, problem = stdout.read(), stderr.read()
    if process.returncode != 0:
        raise CommandFailed(f"{what}: {_message(problem)}")
    return msgspec.json.decode(output, type=dict[str, Any])


def _message(output: bytes) -> str:
    """Extract the error message from a failed command's JSON output."""
    lines = output.decode(errors="replace").strip().splitlines() or ["failed with no error output"]
    try:
        return str(msgspec.json.decode(lines[-1])["error"]["message"])
    except (msgspec.MsgspecError, KeyError, TypeError):
        return lines[-1][:500]
