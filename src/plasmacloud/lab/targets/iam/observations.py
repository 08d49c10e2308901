"""What is observed of a service that asks who its callers are, and the files that it is written to.

Times are CLOCK_MONOTONIC nanoseconds of the lab process.
"""

from enum import Enum
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from plasmacloud.verify.files import read_lines
from plasmacloud.verify.history import Outcome

REQUESTS: Final = "requests.jsonl"
LOGINS: Final = "logins.jsonl"
REVOCATIONS: Final = "revocations.jsonl"
STATES: Final = "states.jsonl"


class Entry(Enum):
    """How the service took a caller."""

    LET_IN = "let-in"
    REFUSED = "refused"
    SILENT = "silent"


class ServiceRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """One request with a token. ``problem``: in the service's words. ``renewed``: the token was refused at first, and
    the login brought another one."""

    trial: int
    caller: str
    sent_ns: int
    at_ns: int
    entry: Entry
    problem: str = ""
    renewed: bool = False


class LoginTried(msgspec.Struct, frozen=True, omit_defaults=True):
    """Somebody has typed his password. ``problem`` empty: he is logged in."""

    trial: int
    sent_ns: int
    at_ns: int
    problem: str = ""


class Revocation(msgspec.Struct, frozen=True, omit_defaults=True):
    """An administrator wanted to disable a user, and what he knows of it. ``problem``: why it was not done."""

    trial: int
    caller: str
    sent_ns: int
    at_ns: int
    outcome: Outcome
    problem: str = ""


class State(msgspec.Struct, frozen=True, omit_defaults=True):
    """From just before a fault until its cause was gone. ``away``: in words, for people.

    ``changes_wait``: nobody can take changes or passwords. ``service_deaf``: the service hears of no change.
    """

    trial: int
    fault: str
    away: str
    began_ns: int
    mended_ns: int
    changes_wait: bool = False
    service_deaf: bool = False


class Evidence(msgspec.Struct, frozen=True):
    """All of it."""

    requests: list[ServiceRequest]
    logins: list[LoginTried]
    revocations: list[Revocation]
    states: list[State]


Fact = TypeVar("Fact")


def load(directory: Path) -> Evidence:
    """What is in the directory of a scenario; a run that ended early may lack some. Raises `UnreadableEvidence`."""

    def read(name: str, kind: type[Fact]) -> list[Fact]:
        return read_lines(directory / name, kind) if (directory / name).exists() else []

    return Evidence(
        requests=read(REQUESTS, ServiceRequest),
        logins=read(LOGINS, LoginTried),
        revocations=read(REVOCATIONS, Revocation),
        states=read(STATES, State),
    )
