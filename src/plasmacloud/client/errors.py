"""Client errors, classified by what the caller may conclude about the failed request.

There are three classes, which must never be confused:

- `NotExecuted`: the request certainly changed nothing and is safe to retry. Its subclass `Unavailable` means that no
  endpoint responded or the cluster has no leader.
- `OutcomeUnknown`: the request may have been executed, or may still be. Only reading the data back can tell.
- `RequestRefused`: the server rejected the request. Nothing changed, and a retry gets the same response.

A timeout always belongs to one of the first two classes. Catch `DeadlineExceeded` to handle both kinds of timeout.
"""

import contextlib
from collections.abc import Iterator

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.rpc.status import StatusCode


class Attempt(msgspec.Struct, frozen=True):
    """One failed attempt at one endpoint."""

    endpoint: str
    problem: str


class ClientError(PlasmaError):
    """Base class of all request errors. ``attempts`` lists the failed attempts, oldest first."""

    def __init__(self, message: str, *, attempts: tuple[Attempt, ...] = (), hint: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.attempts = attempts


class NotExecuted(ClientError):
    """The request certainly changed nothing; it may be repeated."""

    exit_code = ExitCode.NOT_EXECUTED


class Unavailable(NotExecuted):
    """No endpoint responded, or the cluster has no leader. The request changed nothing."""

    exit_code = ExitCode.UNAVAILABLE


class LeadershipLost(NotExecuted):
    """The caller is no longer the leader; another candidate may have taken over."""


class OutcomeUnknown(ClientError):
    """The request may or may not have been executed, and may still be executed later."""

    exit_code = ExitCode.OUTCOME_UNKNOWN


class RequestRefused(ClientError):
    """The server rejected the request. ``code`` and ``reason`` are the server's status code and message."""

    exit_code = ExitCode.NOT_EXECUTED

    def __init__(
        self,
        message: str,
        *,
        code: StatusCode,
        reason: str,
        attempts: tuple[Attempt, ...] = (),
        hint: str | None = None,
    ) -> None:
        super().__init__(message, attempts=attempts, hint=hint)
        self.code = code
        self.reason = reason


class Compacted(RequestRefused):
    """The requested revision has been compacted.

    For a watch, ``revision`` is the oldest revision still available: resume from there, or read the data again.
    """

    revision = 0


class RolledBack(Compacted):
    """The store has gone back to an earlier state, so a watch cannot continue. Read the data again."""


class LeaseNotFound(RequestRefused):
    """The lease has expired, was revoked, or never existed."""


class DeadlineExceeded(ClientError, TimeoutError):
    """The deadline passed. Always also a `NotExecuted` or an `OutcomeUnknown`."""


class DeadlineNotExecuted(DeadlineExceeded, Unavailable):
    """The deadline passed before the request could be executed; it changed nothing."""

    exit_code = ExitCode.UNAVAILABLE


class DeadlineOutcomeUnknown(DeadlineExceeded, OutcomeUnknown):
    """The deadline passed while an endpoint had the request; it may or may not have been executed."""

    exit_code = ExitCode.OUTCOME_UNKNOWN


class LockHeld(DeadlineExceeded, NotExecuted):
    """The timeout expired while another client held the lock."""

    exit_code = ExitCode.FAILED


@contextlib.contextmanager
def still_unknown(unknown: OutcomeUnknown | None) -> Iterator[None]:
    """Re-raise ``unknown`` in place of any `ClientError` from the block; do nothing if it is None.

    Wrap the retry of a request whose response was lost: a failed retry says nothing about the earlier attempt.
    """
    try:
        yield
    except ClientError:
        if unknown is None:
            raise
        raise unknown from None


@contextlib.contextmanager
def after_commit() -> Iterator[None]:
    """Wrap the steps that follow a stored change, so that their failure is not reported as "nothing was changed"."""
    try:
        yield
    except (NotExecuted, RequestRefused) as error:
        message = "the request was stored, but the store then failed, so its result is unknown"
        raise OutcomeUnknown(
            message, attempts=error.attempts, hint="read the current state before you retry"
        ) from error
