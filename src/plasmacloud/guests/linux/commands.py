"""Runs the external programs that build and inspect a guest's disk."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError, reported_as

LIBRARY_DIRECTORIES: Final = ("usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu")
PROGRAM_DIRECTORIES: Final = ("usr/bin", "usr/sbin", "bin", "sbin")


def run(
    argv: Sequence[str | Path],
    *,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
    timeout_s: float = 120.0,
    check: bool = True,
) -> subprocess.CompletedProcess[str]:
    """Run a program to its end, and return its status with both output streams in ``stdout``.

    The program and its children are killed when the caller is interrupted. Raises `ConfigError` if the program does
    not start or exceeds its timeout and, with ``check``, if it fails.
    """
    name = Path(argv[0]).name
    with reported_as(ConfigError, f"{name} cannot be run"):
        process = subprocess.Popen(
            argv,
            cwd=cwd,
            env={**os.environ, "LC_ALL": "C", **(env or {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            process_group=0,
        )
    with process:
        try:
            output, _ = process.communicate(timeout=timeout_s)
        except BaseException as error:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            if isinstance(error, subprocess.TimeoutExpired):
                raise ConfigError(f"{name} did not finish within {timeout_s:.0f} s") from error
            raise
    if check and process.returncode:
        lines = output.strip().splitlines() or [f"exit status {process.returncode}"]
        reason = next((line.removeprefix("E: ") for line in lines if line.startswith("E: ")), lines[-1])
        raise ConfigError(f"{name} failed: {reason}")
    return subprocess.CompletedProcess(argv, process.returncode, output)


def unpacked_environment(root: Path) -> dict[str, str]:
    """Return the environment in which programs that were unpacked into ``root`` find each other and their libraries."""
    return {
        "PATH": ":".join([*(str(root / directory) for directory in PROGRAM_DIRECTORIES), os.defpath]),
        "LD_LIBRARY_PATH": ":".join(str(root / directory) for directory in LIBRARY_DIRECTORIES),
    }
