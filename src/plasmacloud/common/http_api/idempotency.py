"""Executes a repeated request only once, by remembering responses under their ``Idempotency-Key``.

A caller that lost a response sends the request again, with the same key and to the same server, and gets the first
response. A refusal that changed nothing is forgotten, so that the request can be retried. Responses are kept in memory
only; the audit log and the epochs are the durable record.
"""

import asyncio
import hashlib
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from plasmacloud.base.problems import INVALID, KEY_REUSED, Problem, ProblemOutcome
from plasmacloud.identity.request_notes import current_notes

_KEPT = 256
_MAX_KEY_CHARS = 128

T = TypeVar("T")


class IdempotencyCache:
    """The results of the most recent few hundred requests, by key."""

    def __init__(self) -> None:
        self._known: OrderedDict[str, tuple[bytes, asyncio.Task[Any]]] = OrderedDict()

    async def once(self, key: str, request: object, work: Callable[[], Awaitable[T]]) -> T:
        """Run ``work`` and return its result. If the key is known, wait for the earlier result instead.

        Work that has started keeps running if its caller disconnects. Raises what the work raised, or `Problem` if the
        key was used for a different request.
        """
        if not key:
            return await work()
        if len(key) > _MAX_KEY_CHARS:
            raise Problem(INVALID, f"Idempotency-Key has more than {_MAX_KEY_CHARS} characters")
        digest = hashlib.sha256(msgspec.json.encode(request)).digest()
        known = self._known.get(key)
        if known is None:
            task: asyncio.Task[T] = asyncio.get_running_loop().create_task(_as_coroutine(work))
            self._known[key] = (digest, task)
            task.add_done_callback(lambda done: self._forget_refusal(key, done))
            if len(self._known) > _KEPT:
                self._known.popitem(last=False)
        elif known[0] != digest:
            raise Problem(KEY_REUSED, f"the key {key!r} was already used for a different request")
        else:
            task, current_notes().is_in_history = known[1], True
        return await asyncio.shield(task)

    def _forget_refusal(self, key: str, task: "asyncio.Task[Any]") -> None:
        error = None if task.cancelled() else task.exception()
        known = self._known.get(key)
        if isinstance(error, Problem) and error.outcome is ProblemOutcome.NOT_EXECUTED and known and known[1] is task:
            del self._known[key]


async def _as_coroutine(work: Callable[[], Awaitable[T]]) -> T:
    return await work()
