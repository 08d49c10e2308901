"""Sends an operator's requests, and keeps the model in step with their outcomes."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.lab.targets.cluster.storm.api import Response, Unavailable
from plasmacloud.lab.targets.cluster.storm.healing import heal, machines_return
from plasmacloud.lab.targets.cluster.storm.inventory import read_facts
from plasmacloud.lab.targets.cluster.storm.model.facts import Effects
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm

WAIT: Final = "wait=20s"
_TIMEOUT_S: Final = 300.0
"""This is longer than the servers' own limits, so that no request is still being executed after it."""
_NOT_EXECUTED: Final = b'"outcome":"not-executed"'


async def send(storm: Storm, request: str, body: object = None, *, role: str = "api", to: str = "") -> Response:
    """Send a request such as ``POST /v1/vms``, and add it to the transcript."""
    method, path = request.split()
    response = await storm.api.send(method, path, body, role=role, to=to, timeout_s=_TIMEOUT_S)
    storm.journal.observations.commands += 1
    if not (200 <= response.status < 300 or response.is_refusal):
        storm.journal.intervene(f"{request} was answered with {response}")
    is_hidden = body is None or isinstance(body, bytes) or "password" in str(body) or "token" in str(body)
    shown = "" if is_hidden else msgspec.json.encode(body).decode()
    storm.journal.write(f"    {f'{to} {request} {shown}'.strip()} -> {response}")
    if response.status == 500:
        storm.journal.check("truth/internal-error", f"{request} was answered with {response}")
    return response


async def change(
    storm: Storm, request: str, body: object = None, effects: Effects | None = None, attempts: int = 1
) -> Response:
    """Send a request and apply its effects to the model. Raises `NotApplicable` if it was not executed.

    If the outcome is unknown, the cluster first heals. The first effect that would change anything then shows whether
    the request was executed, and the next audit holds the cluster to all or none of them. A caller that keeps
    a fault up cannot wait for that, and allows further ``attempts`` for a request that is answered as not executed.
    """
    response = await send(storm, request, body)
    if attempts > 1 and _NOT_EXECUTED in response.body:
        return await change(storm, request, body, effects, attempts - 1)
    if response.is_refusal:
        raise NotApplicable(f"refused with {response}")
    changes = {key: value for key, value in (effects or {}).items() if storm.facts.get(key) != value}
    if not response.is_complete:
        await heal(storm)
        if changes and response.status != 202:
            key, observed = next(iter(changes)), await storm.read(lambda: read_facts(storm.api))
            if observed.get(key) == storm.facts.get(key):
                raise NotApplicable(f"not executed after {response}")
            problem = f"{request} was executed, although it was answered with {response}"
            storm.journal.check("truth/not-executed", problem if _NOT_EXECUTED in response.body else "")
    storm.facts.apply(changes)
    return response


async def insist(storm: Storm, request: str, body: object = None, *, role: str = "api", to: str = "") -> Response:
    """Repeat an idempotent request until it is accepted or refused."""

    async def attempt() -> Response:
        response = await send(storm, request, body, role=role, to=to)
        if not (200 <= response.status < 300 or response.is_refusal):
            raise Unavailable(f"{request}: {response}")
        return response

    return await storm.read(attempt)


async def eventually(storm: Storm, rule: str, problem: Callable[[], Awaitable[str]]) -> None:
    """Like `Storm.require`, but with a new deadline after any current faults have ended."""
    if storm.faults and not await storm.persisting(problem):
        storm.journal.check(rule, "")
    else:
        await machines_return(storm)
        await storm.require(rule, problem)


async def demand(storm: Storm, request: str, body: object = None, *, to: str = "") -> Response:
    """Repeat an idempotent request that a healed cluster must accept. Raises `RoundFailed`."""
    responses = []

    async def problem() -> str:
        responses.append(response := await send(storm, request, body, to=to))
        return "" if 200 <= response.status < 300 else f"{request} is answered with {response}"

    await eventually(storm, "healing/request", problem)
    return responses[-1]


async def follow_manual(storm: Storm, *words: str | Path, on: str | None = None) -> str:
    """Repeat a command of a documented procedure until it succeeds, and return its output. Raises `RoundFailed`."""
    output = ""

    async def problem() -> str:
        nonlocal output
        status, output = await storm.plasma(*words, on=on)
        if not status:
            return ""
        failure = f"`plasma {words[0]} {words[1]}` fails: {' '.join(output.split())[-300:]}"
        storm.journal.intervene(failure)
        return failure

    await storm.require("healing/procedure", problem)
    return output
