"""`plasma` itself, as a process of its own: what a backup is worth is found out by what an operator would run."""

import asyncio
import os
import sys
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from plasmacloud.base.errors import PlasmaError

PLASMA: Final = (sys.executable, "-m", "plasmacloud")


class CommandFailed(PlasmaError):
    """It ended with an error, or did not end in time."""


def environment() -> dict[str, str]:
    """Of this process, without settings that were meant for this command."""
    return {name: value for name, value in os.environ.items() if not name.startswith("PLASMA_")}


async def ask_plasma(arguments: Sequence[str], timeout_s: float) -> dict[str, Any]:
    """Run a command that answers with JSON. Raises `CommandFailed`."""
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
        raise CommandFailed(f"{what} did not end within {timeout_s:.0f} s") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != 0:
        raise CommandFailed(f"{what}: {_message(problem)}")
    return msgspec.json.decode(output, type=dict[str, Any])


def _message(output: bytes) -> str:
    """Of the error that a command ends with when it answers in JSON."""
    lines = output.decode(errors="replace").strip().splitlines() or ["it failed without a word"]
    try:
        return str(msgspec.json.decode(lines[-1])["error"]["message"])
    except (msgspec.MsgspecError, KeyError, TypeError):
        return lines[-1][:500]
