"""Classifies a node's reply as acknowledged, refused or unknown."""

import re

import msgspec

from plasmacloud.base.printable import without_commands
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.targets.service.definition import LocalRead, NodeRequest, Write

_SHOWN = 200


class Reply(msgspec.Struct, frozen=True):
    """A node's reply. ``status`` is an HTTP status, an exit status, or 0 (success) or 1 (error) for a database.

    ``text`` is None for nil or no row. ``refused`` means that the protocol guarantees that nothing was executed.
    """

    status: int
    text: str | None
    refused: bool = False

    def __str__(self) -> str:
        text = without_commands(" ".join((self.text or "").split()))
        return f"status {self.status}" + (f": {text[:_SHOWN]}" if text else "")


def is_success(request: NodeRequest, reply: Reply) -> bool:
    """Return whether the reply has a success status and contains the request's ``match`` pattern."""
    good = reply.status in request.ok if request.ok else reply.status == 0 or 200 <= reply.status < 300
    return good and (not request.match or re.search(request.match, reply.text or "") is not None)


def check_written(write: Write, reply: Reply) -> None:
    """Raise `AttemptFailed` unless the write was acknowledged."""
    if not is_success(write, reply):
        refused = reply.refused or reply.status in write.refused
        raise AttemptFailed(
            str(reply), AttemptOutcome.NOT_EXECUTED if refused else AttemptOutcome.UNKNOWN, answered=True
        )


def value_in(read: LocalRead, reply: Reply) -> str | None:
    """Return the value in a read's reply, or None if the key is absent. Raises `AttemptFailed` if the read failed."""
    if reply.text is None or (reply.status in read.absent and reply.status not in read.ok):
        return None
    if not is_success(msgspec.structs.replace(read, match=""), reply):
        raise AttemptFailed(str(reply), AttemptOutcome.NOT_EXECUTED, answered=True)
    if not read.match:
        return reply.text.strip()
    found = re.search(read.match, reply.text)
    return found[1] if found else None
