"""The state of a closed cluster on one machine: its roster file, and sign-in for its HTTP services.

The store says whether the cluster is closed (`records.CLOSED`) and which machines it has. Each machine copies both into
its roster file, which its servers follow (`base.files.machine_roster`). No role restarts for that, so closing a running
cluster does not disturb its guests. Only the roles in `SIGN_IN_ROLES` restart, to turn on IAM.
"""

import contextlib
import os
import signal
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.machine_roster import read_roster, roster_file, write_roster
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.cluster import records
from plasmacloud.cluster.machine_config import DEFAULT_FILE, Roles, read_machine
from plasmacloud.cluster.machine_file import write_machine
from plasmacloud.cluster.records import MachineRecord
from plasmacloud.cluster.supervisor.machine_state import running_supervisor

SIGN_IN_ROLES: Final = ("api", "metrics", "console")
"""The roles that check IAM roles only with ``iam = true``."""

log = get_logger("cluster")


def needs_sign_in(roles: Roles) -> list[str]:
    """Return the roles that lack ``iam = true``, except where the operator has chosen something else."""
    return [
        role
        for role in SIGN_IN_ROLES
        if role in roles and "iam" not in roles[role] and not (role == "api" and "token-file" in roles[role])
    ]


def with_sign_in(roles: Roles) -> dict[str, dict[str, Any]]:
    """Return the role tables for a new machine of a closed cluster.

    A console is offered to other machines only where an identity server runs beside it.
    """
    lacking = [role for role in needs_sign_in(roles) if role != "console" or "identity" in roles]
    return {role: {**flags, **({"iam": True} if role in lacking else {})} for role, flags in roles.items()}


def add_sign_in(text: str) -> str:
    """Add ``iam = true`` to the tables of a valid configuration file, keeping everything else."""
    import tomlkit

    document = tomlkit.parse(text)
    tables = {role: flags for role, flags in document.items() if isinstance(flags, dict)}
    for role in needs_sign_in(tables):
        tables[role]["iam"] = True
    return document.as_string()


def save_roster(files: TlsFiles, name: str, machines: Mapping[str, str]) -> bool:
    """Write the roster of the machine ``name``, and return whether it changed. Raises `ConfigError`.

    A machine always admits itself, so that it can start before the store has its record.
    """
    assert files.certificate is not None
    file, wanted = roster_file(files.certificate), {**machines, pki.key_digest(files.certificate): name}
    with contextlib.suppress(OSError):
        if read_roster(file) == wanted:
            return False
    with reported_as(ConfigError, f"cannot write {file}"):
        write_roster(file, wanted)
    return True


def roster_from(machines: Iterable[MachineRecord]) -> dict[str, str]:
    """Return the machines' names by key."""
    return {machine.key: machine.name for machine in machines}


async def follow_roster(client: Client, files: TlsFiles, name: str, run_dir: Path) -> None:
    """Keep the roster file current until cancelled. Raises `ClientError` and `ConfigError`."""
    assert files.certificate is not None
    async with client.mirror([records.CLOSED, records.MACHINES]) as mirror:
        while True:
            revision, view = mirror.revision, mirror.view
            was_closed = roster_file(files.certificate).exists()
            if was_closed or records.CLOSED in view:
                known = (kv.value for key, kv in view.items() if key.startswith(records.MACHINES))
                machines = roster_from(records.decode(value, MachineRecord) for value in known)
                if not was_closed:
                    _configure_sign_in(files.certificate.parent, run_dir)
                if save_roster(files, name, machines):
                    log.info("machine roster updated", machines=",".join(sorted(machines.values())))
                if not was_closed and (supervisor := running_supervisor(run_dir)):
                    os.kill(supervisor, signal.SIGUSR1)
            await mirror.changed(revision, timeout=60.0)


def _configure_sign_in(certificates: Path, run_dir: Path) -> None:
    """Turn on IAM in the machine's configuration file, if it is in a usual place.

    The supervisor does that without the file too, but only the file offers the console to other machines.
    """
    for file in (*certificates.parent.glob("*.toml"), DEFAULT_FILE):
        with contextlib.suppress(ConfigError):
            if read_machine(file, lambda _roles: ())[0].run_dir == run_dir:
                text = read_text_file(file)
                if (changed := add_sign_in(text)) != text:
                    write_machine(file, changed)
                return
