"""The requests and responses of the acceptance routes. No request names a path, an address or a command."""

from enum import StrEnum
from typing import Annotated, Final

import msgspec

from plasmacloud.base.validation import pattern

ROUTES: Final = "/v1/acceptance"
FLUSH_ROUTE: Final = f"{ROUTES}/flush-probe"
MAX_FAULT_S: Final = 600.0
LOCK_PURPOSE: Final = "acceptance test"
"""The purpose for which the test holds the maintenance lock."""

Identifier = Annotated[
    str, msgspec.Meta(pattern=pattern(r"^[a-z0-9-]{1,64}\Z", "1 to 64 lower-case letters, digits and hyphens"))
]
Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]


class FaultKind(StrEnum):
    """A fault that a machine can apply to itself."""

    KILL = "kill"
    FREEZE = "freeze"
    PARTITION = "partition"


class FaultRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A fault that ``machine`` applies to itself, and ends after ``duration_s`` without any further request.

    A partition lets TCP through on the ``console_ports``, where the test observes its guest.
    """

    id: Identifier
    machine: str
    kind: FaultKind
    duration_s: Annotated[float, msgspec.Meta(gt=0, le=MAX_FAULT_S)]
    console_ports: tuple[Port, ...] = ()


class FaultOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """The proof of a fault that has ended. ``began_ns`` is on the machine's monotonic clock."""

    id: str
    began_ns: int
    landed: bool
    evidence: str


class AcceptanceStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A machine's state. ``problems`` names the roles that are not ready, and ``now_ns`` is its monotonic clock."""

    boot_id: str
    now_ns: int
    problems: list[str]
    has_fault: bool
    last_fault: FaultOutcome | None


class DriveSpeed(msgspec.Struct, frozen=True):
    """The sequential write speed of the file system of ``directory``, and the latencies of small synced writes."""

    directory: str
    write_bytes_per_s: float
    sync_ms: list[float]


class LinkSpeed(msgspec.Struct, frozen=True):
    """The speed of one TLS connection from ``peer``, and the shortest time to open a TCP connection to it."""

    peer: str
    bytes_per_s: float
    round_trip_ms: float


class MachineSpeed(msgspec.Struct, frozen=True):
    """The speeds of a machine's drives and of its cluster link."""

    drives: list[DriveSpeed]
    link: LinkSpeed


class FlushWrite(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A block to write and flush on every drive. Number 1 begins the probe ``id``."""

    id: Identifier
    number: Annotated[int, msgspec.Meta(ge=1)]
