"""Run `plasma` as a subprocess, so that backups are verified with the commands that an operator would use."""

import asyncio
import os
import sys
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from plasmacloud.base.errors import PlasmaError

PLASMA: Final = (sys.executable, "-m", "plasmacloud")


class CommandFailed(PlasmaError):
    """A `plasma` subprocess failed or timed out."""


def environment() -> dict[str, str]:
    """Return this process's environment without the ``PLASMA_*`` settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith("PLASMA_")}


async def run_plasma_json(arguments: Sequence[str], timeout_s: float) -> dict[str, Any]:
    """Run a `plasma` command and return its JSON output. Raises `CommandFailed`."""
    what = f"plasma {' '.join(arguments[:3])}"
    process = await asyncio.create_subprocess_exec(
        *PLASMA, *arguments, "-o", "json",
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environment(),
    )  # fmt: skip
    try:
        async with asyncio.timeout(timeout_s):
            output, problem = await process.communicate()
    except TimeoutError:
        raise CommandFailed(f"{what} did not finish within {timeout_s:.0f} s") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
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
