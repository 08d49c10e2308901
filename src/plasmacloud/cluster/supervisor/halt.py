"""The request, made by `plasma cluster shutdown`, that the supervisor keep some of its roles stopped.

It is addressed to one supervisor process, so all roles start again after a reboot or a restart of the service.
"""

from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.files.durable_file import write_durably

_FILE: Final = "halt.json"
STORAGE_ROLES: Final = frozenset({"pool", "network"})
"""The roles that guests on other machines depend on."""


class Stage(StrEnum):
    """How far a machine is shut down. The machine API keeps running in every stage."""

    RUNNING = "running"
    SERVICES = "services"
    STORAGE = "storage"
    STORE = "store"

    def stops(self, role: str) -> bool:
        """Return whether the role is stopped in this stage."""
        first = Stage.STORE if role == "store" else Stage.STORAGE if role in STORAGE_ROLES else Stage.SERVICES
        return role != "cluster" and list(Stage).index(self) >= list(Stage).index(first)


class Halt(msgspec.Struct, frozen=True, kw_only=True):
    """A stage to reach. ``machines`` has the API URLs of all machines, which cannot be looked up without the store."""

    stage: Stage = Stage.RUNNING
    machines: dict[str, str] = {}
    supervisor: str = ""


def write_halt(directory: Path, halt: Halt, supervisor_pid: int) -> None:
    """Address a request to the running supervisor. Raises `OSError`."""
    addressed = msgspec.structs.replace(halt, supervisor=f"{boot_id()} {supervisor_pid}")
    write_durably(directory / _FILE, msgspec.json.encode(addressed))


def read_halt(directory: Path, supervisor_pid: int) -> Halt:
    """Return the last request. Its stage is `Stage.RUNNING` if it was addressed to another supervisor."""
    try:
        halt = msgspec.json.decode((directory / _FILE).read_bytes(), type=Halt)
    except (OSError, msgspec.MsgspecError):
        return Halt()
    return halt if halt.supervisor == f"{boot_id()} {supervisor_pid}" else Halt(machines=halt.machines)
