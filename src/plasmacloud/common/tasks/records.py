"""The records of the task history.

::

    /plasmacloud/tasks/v1/open/ID    `OpenTask`     a task that has no result yet, with its log
    /plasmacloud/tasks/v1/alive/ID   empty          on the lease of the process that runs the task
    /plasmacloud/tasks/v1/done/ID    `TaskRecord`   a finished task; it is written once
    /plasmacloud/tasks/v1/logs/ID    `LogLine` list the log of a finished task

The history only describes operations. No operation depends on it, or fails because it cannot be written.
"""

import hashlib
import re
import secrets
import time
from enum import StrEnum
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base import store_keys
from plasmacloud.common.tasks.origin import Origin, current_origin
from plasmacloud.identity.request_notes import RequestNotes, current_notes
from plasmacloud.identity.secret_tokens import without_secrets

PREFIX: Final = store_keys.TASKS
OPEN: Final = PREFIX + "open/"
ALIVE: Final = PREFIX + "alive/"
DONE: Final = PREFIX + "done/"
LOGS: Final = PREFIX + "logs/"

MAX_LOG_LINES: Final = 60
MAX_TEXT_CHARS: Final = 400
_FIRST_LINES: Final = 10
_OMITTED: Final = "(lines omitted)"
_URL_USER: Final = re.compile(r"(?<=://)[^/\s]*@")
_URL_PATH: Final = re.compile(r"(https?://[^\s/?]*)[/?][^\s'\"]*")
_ASSIGNMENT: Final = re.compile(r"(?i)((?:password|secret|token)[\w-]*=)\S+")


class TaskState(StrEnum):
    """The state of a task. The outcome of an ``interrupted`` task is unknown."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    WARNING = "warning"  # It has finished, but not entirely as requested.
    FAILED = "failed"
    CANCELLED = "cancelled"
    INTERRUPTED = "interrupted"


class LogLine(msgspec.Struct, frozen=True):
    """One line of a task's log."""

    at_ns: int
    text: str


class TaskRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A running or finished task.

    ``subject_type`` is vm, image, host, pool, bucket, tenant, backup, network, quota, project or cluster.
    ``via`` is cli, api, console, ec2, schedule or cluster.
    ``message`` is the progress of a running task, and the result of a finished one. ``ended_ns``
    is 0 while the end is unknown. ``uuid`` is that of a VM, or empty if the task's writer did not record it.
    A running task has copied ``done_bytes`` of ``total_bytes``, if that is not 0. ``request`` is the
    `request_digest` of the request that has started it.
    """

    id: str
    kind: str
    subject: str
    subject_type: str
    user: str = ""
    via: str = ""
    state: TaskState = TaskState.RUNNING
    message: str = ""
    started_ns: int = 0
    ended_ns: int = 0
    uuid: str = ""
    done_bytes: int = 0
    total_bytes: int = 0
    request: str = ""

    @property
    def started_by(self) -> str:
        """The user with their interface, or only the interface if the user is unknown or hidden."""
        return f"{self.user} ({self.via})" if self.user else self.via

    @property
    def in_project(self) -> bool:
        """Whether the subject belongs to a project, as opposed to the cluster."""
        return self.subject_type in ("vm", "image", "network")


class TaskDetails(msgspec.Struct, frozen=True):
    """A task with its log."""

    task: TaskRecord
    log: tuple[LogLine, ...] = ()


class OpenTask(TaskDetails, frozen=True):
    """A task without a stored result. If it has a ``goal``, the cluster carries it out, and otherwise one process."""

    goal: dict[str, Any] | None = None

    def with_line(self, text: str, at_ns: int) -> "OpenTask":
        """Return the task with a further log line, which is also its message. A long log loses its middle."""
        text = sanitize(text)
        if not text:
            return self
        log = self.log if self.log and self.log[-1].text == text else (*self.log, LogLine(at_ns, text))
        if len(log) > MAX_LOG_LINES:
            log = (*log[:_FIRST_LINES], LogLine(log[_FIRST_LINES].at_ns, _OMITTED), *log[_FIRST_LINES + 2 :])
        return replace(self, task=replace(self.task, message=text), log=log)

    def with_result(self, state: TaskState, message: str, at_ns: int) -> "OpenTask":
        """Return the finished task."""
        ended = replace(self.task, state=state, message=sanitize(message), ended_ns=at_ns, done_bytes=0, total_bytes=0)
        return replace(self.with_line(message, at_ns), task=ended)


def new_task(
    kind: str,
    subject: str,
    subject_type: str,
    *,
    origin: Origin | None = None,
    at_ns: int = 0,
    identity: str = "",
    uuid: str = "",
) -> TaskRecord:
    """Return a running task. Observers of one event get the same ID if they pass the same ``identity``."""
    (user, via), notes = origin or current_origin(), RequestNotes() if origin else current_notes()
    notes.is_in_history = True
    return TaskRecord(
        id=hashlib.sha256(identity.encode()).hexdigest()[:12] if identity else secrets.token_hex(6),
        kind=kind,
        subject=sanitize(subject),
        subject_type=subject_type,
        user=sanitize(user),
        via=via,
        started_ns=at_ns or time.time_ns(),
        uuid=uuid,
        request=request_digest(notes.key),
    )


def request_digest(key: str) -> str:
    """Return what a task stores of an ``Idempotency-Key``, which other users must not learn."""
    return key and hashlib.sha256(key.encode()).hexdigest()[:16]


def sanitize(text: str) -> str:
    """Return one printable line of bounded length, without tokens, passwords, or the credentials and paths of URLs."""
    text = _URL_PATH.sub(r"\1", _URL_USER.sub("", without_secrets(text[: 10 * MAX_TEXT_CHARS])))
    text = "".join(char if char.isprintable() else " " for char in _ASSIGNMENT.sub(r"\1***", text)).strip()
    return text if len(text) <= MAX_TEXT_CHARS else text[: MAX_TEXT_CHARS - 1] + "…"
