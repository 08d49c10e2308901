"""The user and the interface that new tasks are attributed to."""

import getpass
import os
import socket
from contextvars import ContextVar
from typing import Final, NamedTuple


class Origin(NamedTuple):
    """A user, who may be unknown, and the interface that they have used."""

    user: str
    via: str


SCHEDULE: Final = Origin("", "schedule")
CLUSTER: Final = Origin("", "cluster")

_origin: ContextVar[Origin | None] = ContextVar("task origin", default=None)


def set_origin(origin: Origin) -> None:
    """Attribute the operations of the current asyncio task, and of those that it creates, to ``origin``."""
    _origin.set(origin)


def current_origin() -> Origin:
    """Return the origin that a server has set, or else the local account, which nothing has verified."""
    return _origin.get() or Origin(f"{_local_account()}@{socket.gethostname().partition('.')[0]}", "cli")


def _local_account() -> str:
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):
        return str(os.getuid())
