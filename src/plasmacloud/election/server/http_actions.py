"""The HTTP routes that change state: failover, split-brain recovery and fenced probe writes.

This module authenticates and audits each request, whatever its outcome. Other modules implement the operations.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, TypeVar

import msgspec
from litestar import Controller, Request, get, post, put
from litestar.params import HeaderParameter

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.problems import (
    FORBIDDEN,
    INVALID,
    KEY_REUSED,
    NOT_FOUND,
    NOT_SUPPORTED,
    OUTCOME_UNKNOWN,
    UNAUTHENTICATED,
    Problem,
    ProblemOutcome,
)
from plasmacloud.common.http_api.authentication import (
    Authenticator,
    certificate_name,
    check_operator,
)
from plasmacloud.common.http_api.guard import caller_of, needs
from plasmacloud.common.http_api.idempotency import IdempotencyCache
from plasmacloud.common.http_api.problems import refusals, request_id_of
from plasmacloud.election.errors import StaleEpoch
from plasmacloud.election.server.http_models import (
    FailoverAnswer,
    FailoverRequest,
    ProbeAnswer,
    ProbeRequest,
    RecoverAnswer,
    RecoverRequest,
    SplitBrainAnswer,
)
from plasmacloud.election.server.http_problems import (
    BACKEND,
    ELECTIONS_HELD,
    LAG_CRITICAL,
    NO_CONTENDER,
    NOT_LEADER,
    NOTHING_TO_RECOVER,
    QUORUM_LOST,
    STALE_EPOCH,
    UNFINISHED,
)
from plasmacloud.election.server.manual_failover import fail_over, not_leader
from plasmacloud.election.server.probe import WriteNotExecuted, WriteOutcomeUnknown
from plasmacloud.election.server.service import ElectionService
from plasmacloud.election.server.split_brain_recovery import recover
from plasmacloud.election.server.split_brain_search import answer_findings, detect_split_brain

MAX_KEY_CHARS = 256

_ORDERS = (UNAUTHENTICATED, FORBIDDEN, ELECTIONS_HELD, KEY_REUSED, BACKEND)
_FAILOVER = (NOT_LEADER, LAG_CRITICAL, NO_CONTENDER, QUORUM_LOST, UNFINISHED)
_RECOVERY = (NOTHING_TO_RECOVER, NOT_SUPPORTED)
_WRITES = (UNAUTHENTICATED, FORBIDDEN, NOT_LEADER, STALE_EPOCH, BACKEND, OUTCOME_UNKNOWN)

T = TypeVar("T")
IdempotencyKey = Annotated[
    str,
    HeaderParameter(
        name="Idempotency-Key",
        required=False,
        description="A request repeated with the same key is executed only once.",
    ),
]
AnyRequest = Request[Any, Any, Any]


class Actions(Controller):
    """Routes for operator actions."""

    path = "/v1/ha"
    tags = ["operator"]  # noqa: RUF012

    @post(
        "/failover",
        status_code=200,
        summary="Hand leadership to another node",
        responses=refusals(*_ORDERS, *_FAILOVER),
        opt=needs("election.fail-over"),
    )
    async def failover(
        self,
        request: AnyRequest,
        data: FailoverRequest,
        service: ElectionService,
        authenticator: Authenticator,
        replies: IdempotencyCache,
        idempotency_key: IdempotencyKey = "",
    ) -> FailoverAnswer:
        """Make the leader resign. A follower refuses the request and names the leader."""

        async def work(operator: str) -> FailoverAnswer:
            try:
                answer = await fail_over(service, force=data.force)
            except Problem as problem:
                service.metrics.failovers.labels(problem.kind.name).inc()
                raise
            service.metrics.failovers.labels("done").inc()
            service.metrics.failover_s.observe(answer.took_ms / 1000)
            return answer

        return await replies.once(
            idempotency_key, data, lambda: _audited(request, service, authenticator, "failover", data, work)
        )

    @get(
        "/split-brain",
        summary="Detect split brain",
        responses=refusals(NOT_SUPPORTED, BACKEND),
        opt=needs("election.read"),
    )
    async def split_brain(self, service: ElectionService) -> SplitBrainAnswer:
        """Query all known servers and database hosts for disagreement about the leader. Takes a second or two."""
        snapshot, findings = await detect_split_brain(service)
        return answer_findings(snapshot, findings, service)

    @post(
        "/split-brain/recover",
        status_code=200,
        summary="Recover from a split brain",
        responses=refusals(*_ORDERS, *_RECOVERY),
        opt=needs("election.recover"),
    )
    async def recover(
        self,
        request: AnyRequest,
        data: RecoverRequest,
        service: ElectionService,
        authenticator: Authenticator,
        replies: IdempotencyCache,
        idempotency_key: IdempotencyKey = "",
    ) -> RecoverAnswer:
        """Apply the strategy `promote-leader` or `manual-reconcile`, or `release` the hold that the latter sets."""

        async def work(operator: str) -> RecoverAnswer:
            return await recover(service, data.strategy, operator=operator, reason=data.reason, force=data.force)

        action = f"split-brain {data.strategy.value}"
        return await replies.once(
            idempotency_key, data, lambda: _audited(request, service, authenticator, action, data, work)
        )


async def _audited(
    request: AnyRequest,
    service: ElectionService,
    authenticator: Authenticator,
    action: str,
    data: FailoverRequest | RecoverRequest,
    work: Callable[[str], Awaitable[T]],
) -> T:
    """Authenticate the caller and run ``work``, recording the request and its outcome in the audit log."""
    caller = caller_of(request.scope)
    subject = certificate_name(request.scope) if caller is None else caller.name
    named = data.operator if caller is None else ""  # an IAM identity overrides the name in the request
    facts = {
        "reason": data.reason[:1024],
        "force": data.force,
        "client": request.client.host if request.client else "",
        "certificate": subject if caller is None else "",
        "request_id": request_id_of(request),
        **({} if caller is None else {"token_id": caller.token_id, "named": data.operator[:128]}),
    }
    audit = service.audit
    try:
        _admit(request, authenticator, subject)
        operator = check_operator(named, subject, data.reason)
    except Problem as problem:
        who = named.strip() or subject or "-"
        await audit.record(who[:128], action, "refused", **facts, problem=problem.kind.name, detail=str(problem))
        raise
    await audit.record(operator, action, "requested", **facts)
    try:
        answer = await work(operator)
    except Problem as problem:
        outcome = "refused" if problem.outcome is ProblemOutcome.NOT_EXECUTED else "failed"
        await audit.record(operator, action, outcome, **facts, problem=problem.kind.name, detail=str(problem))
        raise
    except (PlasmaError, OSError, TimeoutError) as error:
        why = str(error) or type(error).__name__
        await audit.record(operator, action, "failed", **facts, detail=why)
        raise Problem(BACKEND, why, outcome=ProblemOutcome.UNKNOWN) from error
    except asyncio.CancelledError:
        await audit.record(operator, action, "failed", **facts, detail="the server stopped during the request")
        raise
    await audit.record(operator, action, "done", **facts, answer=msgspec.to_builtins(answer))
    return answer


def _admit(request: AnyRequest, authenticator: Authenticator, subject: str) -> None:
    headers = request.headers
    authenticator.admit(
        authorization=headers.get("authorization", ""),
        subject=subject,
        origin=headers.get("origin", ""),
        host=headers.get("host", ""),
    )


class ProbeRoutes(Controller):
    """Routes for end-to-end checks: keys and values, fenced by the epoch of the writing node."""

    path = "/v1/probe"
    tags = ["probe"]  # noqa: RUF012

    @put("/{key:str}", summary="Write a key with fencing", responses=refusals(*_WRITES), opt=needs("election.probe"))
    async def write(
        self, request: AnyRequest, key: str, data: ProbeRequest, service: ElectionService, authenticator: Authenticator
    ) -> ProbeAnswer:
        """Write a key on the leader. An error response says whether the write was certainly not executed."""
        _admit(request, authenticator, certificate_name(request.scope))
        _check_key(key)
        leadership = service.leadership
        if not leadership.leads or leadership.epoch is None:
            raise _count(service, not_leader(service))
        try:
            written = await service.probe.put(key, data.value, leadership.epoch)
        except StaleEpoch as error:
            raise _count(service, Problem(STALE_EPOCH, str(error), hint=error.hint)) from error
        except WriteOutcomeUnknown as error:
            hint = "read the key back before writing it again"
            raise _count(
                service, Problem(OUTCOME_UNKNOWN, str(error), hint=hint, outcome=ProblemOutcome.UNKNOWN)
            ) from error
        except WriteNotExecuted as error:
            raise _count(service, Problem(BACKEND, str(error))) from error
        service.metrics.probe_writes.labels("ok").inc()
        return ProbeAnswer(written.key, written.value, written.epoch, written.version)

    @get(
        "/{key:str}",
        summary="Read the committed value of a key",
        responses=refusals(NOT_FOUND, BACKEND),
        opt=needs("election.read"),
    )
    async def read(self, key: str, service: ElectionService) -> ProbeAnswer:
        """Read a key. This works on any node that is connected to the primary database."""
        _check_key(key)
        try:
            found = await service.probe.get(key)
        except WriteNotExecuted as error:
            raise Problem(BACKEND, str(error)) from error
        if found is None:
            raise Problem(NOT_FOUND, f"key {key!r} does not exist")
        return ProbeAnswer(found.key, found.value, found.epoch, found.version)


def _count(service: ElectionService, problem: Problem) -> Problem:
    service.metrics.probe_writes.labels(problem.kind.name).inc()
    return problem


def _check_key(key: str) -> None:
    if len(key) > MAX_KEY_CHARS or not key.isprintable():
        raise Problem(INVALID, f"a key must have 1 to {MAX_KEY_CHARS} printable characters")
