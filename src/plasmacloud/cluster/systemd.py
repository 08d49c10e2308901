"""The systemd unit of `plasma server`.

It sets ``KillMode=process`` because the supervisor stops its roles itself, in order, and because roles and guests must
keep running until systemd restarts a crashed supervisor. ``OOMPolicy=continue`` keeps an OOM-killed guest from stopping
the others.
"""

import shutil
import subprocess
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError, PlasmaError

UNIT: Final = "plasma.service"
DIRECTORY: Final = Path("/etc/systemd/system")
_COMMAND_S: Final = 30.0


def unit_text(command: list[str], data_dir: str, *, stops_within_s: float) -> str:
    """Return the unit file. ``command`` uses absolute paths; ``stops_within_s`` is the sum over all roles."""
    return f"""[Unit]
Description=PlasmaCloud server
Wants=network-online.target
After=network-online.target time-sync.target
RequiresMountsFor={_quoted(data_dir)}
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={" ".join(map(_quoted, command))}
ExecReload=/bin/kill -USR1 $MAINPID
KillMode=process
KillSignal=SIGTERM
TimeoutStopSec={round(stops_within_s) + 10}
Restart=always
RestartSec=1
OOMPolicy=continue
LimitNOFILE=1048576
TasksMax=infinity

[Install]
WantedBy=multi-user.target
"""


def check_systemd() -> None:
    """Raise `ConfigError` unless systemd is the init system."""
    if shutil.which("systemctl") is None or not Path("/run/systemd/system").is_dir():
        raise ConfigError("systemd is not running on this machine", hint="leave out --systemd")


def install_unit(text: str) -> None:
    """Write, enable and start the unit. Raises `PlasmaError`."""
    check_systemd()
    try:
        (DIRECTORY / UNIT).write_text(text)
    except OSError as error:
        raise ConfigError(f"cannot write {DIRECTORY / UNIT}: {error.strerror}", hint="run it as root") from error
    for words in (["daemon-reload"], ["enable", "--now", UNIT]):
        control(*words)


def control(*words: str) -> None:
    """Run ``systemctl``. Raises `PlasmaError` with its error output on failure."""
    try:
        done = subprocess.run(["systemctl", *words], capture_output=True, text=True, timeout=_COMMAND_S)
    except (OSError, subprocess.SubprocessError) as error:
        raise PlasmaError(f"systemctl {' '.join(words)}: {error}") from error
    if done.returncode:
        raise PlasmaError(f"systemctl {' '.join(words)}: {done.stderr.strip() or f'status {done.returncode}'}")


def runs_here() -> bool:
    """Return whether the unit is active on this machine."""
    try:
        control("is-active", "--quiet", UNIT)
    except PlasmaError:
        return False
    return True


def _quoted(word: str) -> str:
    """Quote a word for a unit file, escaping ``%`` specifiers and ``$`` variables."""
    word = word.replace("%", "%%").replace("$", "$$").replace("\\", "\\\\").replace('"', '\\"')
    return f'"{word}"' if " " in word or '"' in word else word
