"""The observations of the IAM failover suite, and their evidence files.

Times are CLOCK_MONOTONIC nanoseconds of the lab process.
"""

from enum import Enum
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from plasmacloud.verify.files import read_optional_lines
from plasmacloud.verify.history import Outcome

REQUESTS: Final = "requests.jsonl"
LOGINS: Final = "logins.jsonl"
REVOCATIONS: Final = "revocations.jsonl"
STATES: Final = "states.jsonl"


class Entry(Enum):
    """How the service responded to a caller."""

    LET_IN = "let-in"
    REFUSED = "refused"
    SILENT = "silent"


class ServiceRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """One request with a token.

    ``problem`` is the error that the service reported. ``renewed`` means that the first token was rejected and the
    caller renewed it.
    """

    trial: int
    caller: str
    sent_ns: int
    at_ns: int
    entry: Entry
    problem: str = ""
    renewed: bool = False


class LoginAttempt(msgspec.Struct, frozen=True, omit_defaults=True):
    """One password login. ``problem`` is empty if it succeeded."""

    trial: int
    sent_ns: int
    at_ns: int
    problem: str = ""


class Revocation(msgspec.Struct, frozen=True, omit_defaults=True):
    """An administrator's attempt to disable a user. ``problem`` says why it failed."""

    trial: int
    caller: str
    sent_ns: int
    at_ns: int
    outcome: Outcome
    problem: str = ""


class State(msgspec.Struct, frozen=True, omit_defaults=True):
    """The period from just before a fault until its cause was removed. ``away`` describes what was unavailable.

    ``changes_wait`` means that no server can accept changes or logins. ``service_deaf`` means that the service cannot
    learn of changes.
    """

    trial: int
    fault: str
    away: str
    began_ns: int
    mended_ns: int
    changes_wait: bool = False
    service_deaf: bool = False


class Evidence(msgspec.Struct, frozen=True):
    """All observations of one run."""

    requests: list[ServiceRequest]
    logins: list[LoginAttempt]
    revocations: list[Revocation]
    states: list[State]


Fact = TypeVar("Fact")


def load(directory: Path) -> Evidence:
    """Load a scenario's evidence files; missing files count as empty. Raises `UnreadableEvidence`."""

    def read(name: str, kind: type[Fact]) -> list[Fact]:
        return read_optional_lines(directory / name, kind)

    return Evidence(
        requests=read(REQUESTS, ServiceRequest),
        logins=read(LOGINS, LoginAttempt),
        revocations=read(REVOCATIONS, Revocation),
        states=read(STATES, State),
    )
