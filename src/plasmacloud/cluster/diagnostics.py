"""Collects one machine's part of a support bundle.

Only the sources that are listed here are read. The configuration file is not among them, because it can hold secrets:
the roles' command lines show the same settings without those.
"""

import os
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from plasmacloud import __version__
from plasmacloud.base.process_info import command_line
from plasmacloud.base.system_tools import environment
from plasmacloud.cluster.supervisor.machine_state import FILE, read_state, running_supervisor
from plasmacloud.cluster.systemd import UNIT
from plasmacloud.identity.redaction import redact

_LOG_BYTES: Final = 1 << 20
_OUTPUT_BYTES: Final = 8 << 20
_COMMAND_S: Final = 15.0
_JOURNAL: Final = ("journalctl", "--no-pager", "--utc", "--output=short-iso-precise")
_COMMANDS: Final = {
    "logs/journal.log": (*_JOURNAL, "--lines=30000", f"--unit={UNIT}"),
    "logs/kernel.log": (*_JOURNAL, "--lines=3000", "_TRANSPORT=kernel"),
    "system/addresses.txt": ("ip", "-statistics", "address"),
    "system/routes.txt": ("ip", "route", "show", "table", "all"),
    "system/space.txt": ("df", "--local", "--human-readable", "--print-type"),
}
_KERNEL_FILES: Final = ("version", "uptime", "loadavg", "meminfo", "diskstats", "pressure/cpu", "pressure/io")


def collect_diagnostics(run_dir: Path) -> dict[str, str]:
    """Return redacted texts by file name. A source that cannot be read gives the reason instead. This call blocks."""
    state = read_state(run_dir) if running_supervisor(run_dir) else None
    roles = [f"{role.name}: {shlex.join(command_line(role.pid))}\n" for role in state.roles] if state else []
    files = {
        "about.txt": f"release {__version__}\nclock {datetime.now(UTC).isoformat()}\n",
        "roles.json": _tail(run_dir / FILE),
        "commands.txt": "".join(roles) or "`plasma server` is not running\n",
        **{f"logs/{log.name}": _tail(log) for pattern in ("log/*.log", "log/*.log.1") for log in run_dir.glob(pattern)},
        **{f"system/{name.replace('/', '-')}.txt": _tail(Path("/proc", name)) for name in _KERNEL_FILES},
    }
    with ThreadPoolExecutor(len(_COMMANDS)) as threads:
        files.update(zip(_COMMANDS, threads.map(_output, _COMMANDS.values()), strict=True))
    return {name: redact(text) for name, text in files.items()}


def _tail(path: Path) -> str:
    try:
        with path.open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - _LOG_BYTES - 1))
            return _last_lines(file.read(_LOG_BYTES + 1), _LOG_BYTES)
    except OSError as error:
        return f"cannot read {path}: {error.strerror}\n"


def _output(argv: tuple[str, ...]) -> str:
    try:
        result = subprocess.run(argv, capture_output=True, timeout=_COMMAND_S, env=environment())
    except (OSError, subprocess.SubprocessError) as error:
        return f"cannot run {argv[0]}: {error}\n"
    return _last_lines(result.stdout + result.stderr, _OUTPUT_BYTES)


def _last_lines(data: bytes, limit_bytes: int) -> str:
    """Return only whole lines, because a secret in a truncated line could not be recognized."""
    return (data if len(data) <= limit_bytes else data[-limit_bytes:].partition(b"\n")[2]).decode(errors="replace")
