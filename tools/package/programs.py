"""Runs the external programs of a build."""

import subprocess
import sys
from pathlib import Path

from plasmacloud.base.errors import PlasmaError

REPOSITORY = Path(__file__).resolve().parents[2]
_SHOWN_LINES = 25


def say(text: str) -> None:
    """Print progress on standard error."""
    print(text, file=sys.stderr, flush=True)


def run(*argv: str | Path, timeout_s: float = 1800.0) -> str:
    """Run a program in the repository and return its output. Raises `PlasmaError` with the end of that output."""
    try:
        done = subprocess.run(
            argv,
            cwd=REPOSITORY,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=timeout_s,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise PlasmaError(f"cannot run {argv[0]}: {error}") from error
    if done.returncode:
        head = f"`{' '.join(map(str, argv))}` failed with status {done.returncode}:"
        raise PlasmaError("\n  ".join([head, *done.stdout.splitlines()[-_SHOWN_LINES:]]))
    return done.stdout
