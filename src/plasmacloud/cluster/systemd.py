"""The systemd unit of `plasma server`.

It sets ``KillMode=process`` because the supervisor stops its roles itself, in order, and because roles and guests must
keep running until systemd restarts a crashed supervisor. ``OOMPolicy=continue`` keeps an OOM-killed guest from stopping
the others.

systemd stops units in the reverse order of their start, so the guests shut down before a Ceph on the same machine does.
Ceph's packages order their daemons before ``remote-fs-pre.target``, and cephadm orders its own before ``ceph.target``.
Neither target waits for a mount, and the unit does not pull them in.
"""

import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError, PlasmaError, reported_as
from plasmacloud.base.files.durable_file import create_directory_durably, write_durably
from plasmacloud.cluster.machine_config import DEFAULT_DATA, DEFAULT_FILE
from plasmacloud.cluster.supervisor.releases import runs_from_package
from plasmacloud.cluster.supervisor.stop_rule import Intent

UNIT: Final = "plasma.service"
DIRECTORY: Final = Path("/etc/systemd/system")
PACKAGED_UNIT: Final = Path("/usr/lib/systemd/system") / UNIT
PACKAGED_COMMAND: Final = "/usr/bin/plasma"
NEEDRESTART: Final = Path("/etc/needrestart/conf.d")
_NEEDRESTART_TEXT: Final = r"""# Restarting plasma.service would move or restart all guests of this host.
$nrconf{override_rc}{qr(^plasma\.service$)} = 0;
"""
_COMMAND_S: Final = 30.0
_PACKAGED_STOP_S: Final = 290.0
_LIST_JOBS_S: Final = 2.0
_INTENTS: Final = {
    **dict.fromkeys(("poweroff.target start", "halt.target start"), Intent.POWER_OFF),
    **dict.fromkeys(("reboot.target start", "kexec.target start", "soft-reboot.target start"), Intent.REBOOT),
    f"{UNIT} restart": Intent.REBOOT,
    "shutdown.target start": Intent.UNKNOWN,
    f"{UNIT} stop": Intent.SERVICE_STOP,
}


def unit_text(command: list[str], data_dir: str, *, stops_within_s: float) -> str:
    """Return the unit file. ``command`` uses absolute paths; ``stops_within_s`` is the sum over all roles."""
    return _unit_text(command, f"RequiresMountsFor={_quoted(data_dir)}", stops_within_s)


def packaged_unit_text() -> str:
    """Return the Debian package's unit file. The drop-in adds the machine's mounts and its time to stop."""
    return _unit_text([PACKAGED_COMMAND, "server"], f"ConditionPathExists={DEFAULT_FILE}", _PACKAGED_STOP_S)


def _unit_text(command: list[str], prerequisite: str, stops_within_s: float) -> str:
    return f"""[Unit]
Description=PlasmaCloud server
Wants=network-online.target
After=network-online.target time-sync.target remote-fs-pre.target ceph.target
{prerequisite}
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


def machine_unit_text(config: Path, data_dir: str, *, stops_within_s: float) -> str:
    """Return the unit file that runs this installation with ``config``."""
    copied_from_package = PACKAGED_UNIT.exists() and Path(sys.prefix).parent == Path(data_dir, "releases")
    if not runs_from_package() and not copied_from_package:
        program = [sys.executable, "-m", "plasmacloud"]
    elif (config, Path(data_dir)) == (DEFAULT_FILE, Path(DEFAULT_DATA)):
        return packaged_unit_text()
    else:
        program = [PACKAGED_COMMAND]
    return unit_text([*program, "server", "--config", str(config)], data_dir, stops_within_s=stops_within_s)


def drop_in_text(data_dirs: Sequence[str], optional_dirs: Sequence[str], *, stops_within_s: float) -> str:
    """Return the part of the unit that follows the machine's configuration.

    The service needs the mounts of ``data_dirs``. It waits for those of ``optional_dirs``, but can do without them.
    """
    points = {point for each in optional_dirs for point in (Path(each), *Path(each).parents[:-1])}
    units = " ".join(sorted(map(_mount_unit, points)))
    lines = [f"RequiresMountsFor={_quoted(each)}" for each in data_dirs]
    lines += [f"Wants={units}", f"After={units}"] if units else []
    head = "# Written by `plasma server` from its configuration. Put your own settings into another file."
    return "\n".join([head, "[Unit]", *lines, "", "[Service]", f"TimeoutStopSec={round(stops_within_s) + 10}", ""])


def write_extras(drop_in: str) -> bool:
    """Write the unit's drop-in, and exempt it from needrestart. Return whether it changed. Raises `OSError`."""
    if NEEDRESTART.parent.is_dir():
        _write_if_changed(NEEDRESTART / "plasma.conf", _NEEDRESTART_TEXT)
    return _write_if_changed(DIRECTORY / f"{UNIT}.d" / "10-plasma.conf", drop_in)


def is_this_process() -> bool:
    """Return whether this process is the main process of the unit."""
    try:
        inside = f"/{UNIT}" in Path("/proc/self/cgroup").read_text()
    except OSError:
        return False
    return inside and os.getppid() == 1


def stop_intent() -> Intent:
    """Return why this process is being stopped, as far as the queued jobs of systemd show it."""
    if is_this_process():
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            command = ["systemctl", "list-jobs", "--no-legend", "--full"]
            return intent_of(subprocess.run(command, capture_output=True, text=True, timeout=_LIST_JOBS_S).stdout)
    return Intent.UNKNOWN


def intent_of(jobs: str) -> Intent:
    """Interpret the output of ``systemctl list-jobs``, whose columns are ID, unit, type and state."""
    queued = {" ".join(line.split()[1:3]) for line in jobs.splitlines()}
    return next((intent for job, intent in _INTENTS.items() if job in queued), Intent.UNKNOWN)


def _write_if_changed(file: Path, text: str) -> bool:
    if file.exists() and file.read_text() == text:
        return False
    create_directory_durably(file.parent)
    write_durably(file, text.encode(), mode=0o644)
    return True


def _mount_unit(point: Path) -> str:
    """Return the name of a path's mount unit, as ``systemd-escape --path`` does."""
    raw = os.fsencode(point).strip(b"/")
    escaped = re.sub(rb"^\.|[^A-Za-z0-9:_./]", lambda found: b"\\x%02x" % found[0][0], raw)
    return escaped.decode().replace("/", "-") + ".mount"


def check_systemd() -> None:
    """Raise `ConfigError` unless systemd is the init system."""
    if shutil.which("systemctl") is None or not Path("/run/systemd/system").is_dir():
        raise ConfigError("systemd is not running on this machine", hint="leave out --systemd")


def install_unit(text: str, drop_in: str) -> None:
    """Enable and start the unit, after writing it unless the Debian package provides it. Raises `PlasmaError`."""
    check_systemd()
    try:
        if text == packaged_unit_text():
            (DIRECTORY / UNIT).unlink(missing_ok=True)  # An earlier installation's unit would override the package's.
        else:
            write_durably(DIRECTORY / UNIT, text.encode(), mode=0o644)
        write_extras(drop_in)
    except OSError as error:
        raise ConfigError(f"cannot write {error.filename}: {error.strerror}", hint="run it as root") from error
    for words in (["daemon-reload"], ["enable", "--now", UNIT]):
        control(*words)


def control(*words: str) -> None:
    """Run ``systemctl``. Raises `PlasmaError` with its error output on failure."""
    with reported_as(PlasmaError, f"systemctl {' '.join(words)}", OSError, subprocess.SubprocessError):
        done = subprocess.run(["systemctl", *words], capture_output=True, text=True, timeout=_COMMAND_S)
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
