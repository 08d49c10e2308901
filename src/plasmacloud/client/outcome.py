"""Classification of failed calls: whether the request was executed, and whether it may be retried.

The status code alone is not enough. UNAVAILABLE can come from a member that rejected the request up front, or from one
that stopped waiting for a write that may still commit. The verdict therefore combines what the connection knows
(`Execution`), what the request does (`Effect`), and the status code with its message.

**No response.** The request was certainly not executed if it was never sent (connection refused) or the peer reports
that it did not process it (REFUSED_STREAM, or GOAWAY with a lower stream ID); it is retried. If it was sent and nothing
came back, a read is retried because it changes nothing, but a write is not.

**An error response.** A write passes through admission (leader present, member is a voter and not overloaded, request
well formed, user permitted) → proposal → commit → apply. What an error proves depends on the stage that sends it. In
etcd 3.4 to 3.6:

- *no leader* comes from the admission check requested by the ``hasleader`` header, which this client sends with every
  request that needs a quorum. *not capable*, *rpc not supported for learner*, *too many requests* (the member's
  applied index lags behind its commit index) and *unhealthy cluster* (membership changes) also come from admission.
  *not leader* is the response to leader-only commands. All of these mean not executed.
- *raft proposal dropped* is returned instead of appending to the log while Raft has no leader, is transferring
  leadership or is over its limit of uncommitted bytes: not executed.
- *request timed out*, with or without a suspected cause, is sent when the wait for commit and apply expires. A majority
  may have the entry by then: unknown. *server stopped* and *raft: stopped* end the same wait on shutdown: unknown.
  *leader changed* is currently sent only for reads; for a write it counts as unknown.
- *database space exceeded* is sent both by admission and **after** applying the write that crossed the quota. Every
  member must apply the same entries, so that write is executed although its response is an error. The two cases look
  the same: unknown. ChainFire sends it only instead of executing a request, and says so in the trailers.
- Codes that describe the request (invalid argument, not found, failed precondition, out of range, permission denied …)
  are sent by admission, or by apply instead of making the change. A transaction is validated in full before its first
  operation. These mean refused, with nothing changed. *corrupt cluster* is likewise sent instead of applying.
- *auth: …* errors with code UNKNOWN are user and permission errors missing from etcd's error table. They are sent
  instead of executing the request: refused.
- *not enough started members* comes from the check before a membership change is proposed. Its code is UNKNOWN,
  contrary to etcd's own error table: refused.
- *grpc: received message (after decompression) larger than max* is sent by the gRPC layer instead of dispatching the
  request: refused. Its counterpart, *trying to send message larger than max*, concerns the response, so the request
  was executed. ChainFire's gRPC layer sends *too many bytes of unfinished or unread messages* for a request that it
  has not read completely: not executed.
- Any other status (internal, unknown, cancelled, deadline exceeded, resource exhausted because the response is too
  large, UNAVAILABLE with an unrecognised message) can occur after the write was proposed: unknown.

ChainFire states the outcome explicitly: ``chainfire: not executed: …`` and ``chainfire: outcome unknown: …``.

A message without a rule is classified by its code, and an unlisted code as *unknown*, so a gap in the table errs on the
side of caution.
"""

from enum import Enum
from typing import NamedTuple

from plasmacloud.rpc.status import NOTHING_CHANGED, Execution, RpcError, StatusCode


class Effect(Enum):
    """Whether a request can change the store, and so whether it is safe to execute twice."""

    READ = "read"  # safe to repeat: reads, read-only transactions, health and status
    WRITE = "write"  # not safe to repeat


class Verdict(Enum):
    """The known outcome of a failed call."""

    NOT_EXECUTED = "not executed"  # changed nothing; can be retried
    UNKNOWN = "outcome unknown"  # a write that may have been executed
    REFUSED = "refused"  # changed nothing; a retry gets the same response


class Rule(NamedTuple):
    """The verdict for a write that fails with ``message``, matched exactly if ``whole`` and otherwise as a prefix."""

    message: str
    whole: bool
    verdict: Verdict


RULES = (
    Rule("chainfire: not executed:", False, Verdict.NOT_EXECUTED),
    Rule("chainfire: outcome unknown:", False, Verdict.UNKNOWN),
    Rule("etcdserver: no leader", True, Verdict.NOT_EXECUTED),
    Rule("etcdserver: not leader", True, Verdict.NOT_EXECUTED),
    Rule("etcdserver: not capable", True, Verdict.NOT_EXECUTED),
    Rule("etcdserver: rpc not supported for learner", True, Verdict.NOT_EXECUTED),
    Rule("etcdserver: too many requests", True, Verdict.NOT_EXECUTED),
    Rule("etcdserver: unhealthy cluster", True, Verdict.NOT_EXECUTED),
    Rule("raft proposal dropped", True, Verdict.NOT_EXECUTED),
    Rule("etcdserver: request timed out", False, Verdict.UNKNOWN),
    Rule("etcdserver: leader changed", True, Verdict.UNKNOWN),
    Rule("etcdserver: server stopped", True, Verdict.UNKNOWN),
    Rule("raft: stopped", True, Verdict.UNKNOWN),
    Rule("etcdserver: mvcc: database space exceeded", True, Verdict.UNKNOWN),
    Rule("etcdserver: corrupt cluster", True, Verdict.REFUSED),
    Rule("auth: ", False, Verdict.REFUSED),
    Rule("grpc: received message", False, Verdict.REFUSED),
    Rule("too many bytes of unfinished or unread messages", False, Verdict.NOT_EXECUTED),
    Rule("etcdserver: re-configuration failed due to not enough started members", True, Verdict.REFUSED),
)

REFUSALS = frozenset(
    {
        StatusCode.INVALID_ARGUMENT,
        StatusCode.NOT_FOUND,
        StatusCode.ALREADY_EXISTS,
        StatusCode.PERMISSION_DENIED,
        StatusCode.FAILED_PRECONDITION,
        StatusCode.OUT_OF_RANGE,
        StatusCode.UNIMPLEMENTED,
        StatusCode.UNAUTHENTICATED,
    }
)
"""Status codes that describe the request itself. They mean *refused* unless a rule matches the message."""

TRANSIENT = frozenset(
    {
        StatusCode.UNAVAILABLE,
        StatusCode.DEADLINE_EXCEEDED,
        StatusCode.CANCELLED,
        StatusCode.ABORTED,
    }
)
"""Status codes after which a read is retried even if no rule matches."""


def judge(error: RpcError, effect: Effect) -> Verdict:
    """Classify a failed call by its error and its effect."""
    if error.executed is Execution.NOT_EXECUTED:
        return Verdict.NOT_EXECUTED
    if error.executed is Execution.UNKNOWN:
        return Verdict.NOT_EXECUTED if effect is Effect.READ else Verdict.UNKNOWN
    verdict = _judge_answer(error)
    if verdict is Verdict.UNKNOWN and effect is Effect.READ:
        return Verdict.NOT_EXECUTED if error.code in TRANSIENT else Verdict.REFUSED
    return verdict


def _judge_answer(error: RpcError) -> Verdict:
    """Classify a failed write by the server's status."""
    if NOTHING_CHANGED[0] in error.metadata:
        return Verdict.REFUSED
    text = error.message
    for rule in RULES:
        if text == rule.message if rule.whole else text.startswith(rule.message):
            return rule.verdict
    return Verdict.REFUSED if error.code in REFUSALS else Verdict.UNKNOWN
