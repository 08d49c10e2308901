"""What the service layer has learned about the current request, for its entries in the audit log and the history."""

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import NamedTuple


class Change(NamedTuple):
    """A change that a request has made, with the fields of its entry in the task history."""

    kind: str
    subject: str
    subject_type: str
    text: str
    uuid: str
    at_ns: int


@dataclass
class RequestNotes:
    """The notes of one request. ``checks`` is an ordered set, and ``on_admission`` receives the route's action."""

    checks: dict[str, None] = field(default_factory=dict)
    details: str = ""
    dry_run: bool = False
    on_admission: Callable[[str], Awaitable[None]] | None = None
    key: str = ""
    """The request's ``Idempotency-Key``, by which its sender finds its tasks."""
    is_in_history: bool = False
    """Whether a task or one of its ``changes`` accounts for it."""
    changes: list[Change] = field(default_factory=list)


_notes: ContextVar[RequestNotes | None] = ContextVar("request notes", default=None)


def current_notes() -> RequestNotes:
    """Return the notes of the current request. Outside an audited request, they are discarded."""
    return _notes.get() or RequestNotes()


@contextlib.contextmanager
def taking_notes(notes: RequestNotes) -> Iterator[None]:
    """Collect the notes of everything that runs in the block."""
    token = _notes.set(notes)
    try:
        yield
    finally:
        _notes.reset(token)


def format_check(action: str, project: str, name: str) -> str:
    """Return a permission check in the form of `plasma iam can`."""
    return f"{action} {project}/{name}" if name else f"{action} {project}"


def note_check(action: str, project: str, name: str) -> None:
    """Record that the current request needs a permission, whether or not the caller has it."""
    current_notes().checks[format_check(action, project, name)] = None
