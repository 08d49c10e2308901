"""Hooks that run a command or call a URL when leadership is won or lost.

Hooks are notifications: they never influence or delay the election. A server runs its hooks sequentially in event
order, each with a timeout, and logs and counts failures. If the queue overflows, the oldest event is dropped, because
the newest state matters most.

A command runs without a shell and receives the event in its environment (``PLASMA_ELECTION_EVENT``, ``…_ELECTION``,
``…_NODE``, ``…_LEADER``, ``…_EPOCH``, ``…_EPOCH_NUMBER``, ``…_AT``). A URL receives it as the JSON body of a POST and
must respond with a status below 300.
"""

import asyncio
import shlex
from collections import deque
from collections.abc import Callable
from enum import StrEnum

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.common.http_api.http_client import Url, fetch, parse_url
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.election.server.hook_command import run_command

DEFAULT_TIMEOUT_S = 5.0
_WAITING = 16
_CLOSE_S = 1.0

log = get_logger("election")


class HookEvent(StrEnum):
    """The event that triggers a hook."""

    ELECTED = "elected"
    DEPOSED = "deposed"


class HookPayload(msgspec.Struct, frozen=True):
    """The payload of a hook. ``epoch`` is the epoch won or lost; ``at`` is an informational UTC timestamp."""

    event: HookEvent
    election: str
    node: str
    leader: str
    epoch: str
    epoch_number: int
    at: str

    def environment(self) -> dict[str, str]:
        return {f"PLASMA_ELECTION_{name.upper()}": str(value) for name, value in msgspec.structs.asdict(self).items()}


class Hook(msgspec.Struct, frozen=True):
    """A hook's target: either a parsed command line or a URL."""

    argv: tuple[str, ...] = ()
    url: Url | None = None

    def __str__(self) -> str:
        return self.argv[0] if self.argv else self.url.netloc if self.url else "-"


def parse_hook(text: str, *, what: str) -> Hook | None:
    """Parse the value of a hook flag, returning None if it is empty. Errors name the flag ``what``."""
    if not text.strip():
        return None
    if text.startswith(("http://", "https://")):
        return Hook(url=parse_url(text, what=what))
    with reported_as(ConfigError, f"{what}: cannot parse {text!r}", ValueError, hint="quote it as in a shell"):
        argv = shlex.split(text)
    return Hook(argv=tuple(argv))


class Hooks:
    """The hook runner of one server. ``on_result`` is called with each event and whether its hook succeeded."""

    def __init__(
        self,
        hooks: dict[HookEvent, Hook],
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        on_result: Callable[[HookEvent, bool], None] = lambda event, well: None,
    ) -> None:
        self._hooks = hooks
        self._timeout_s = timeout_s
        self._on_result = on_result
        self._waiting: deque[tuple[Hook, HookPayload]] = deque()
        self._worker: asyncio.Task[None] | None = None

    def fire(self, facts: HookPayload) -> None:
        """Queue the event's hook and return immediately. Must be called on the event loop."""
        hook = self._hooks.get(facts.event)
        if hook is None:
            return
        if len(self._waiting) == _WAITING:
            _, dropped = self._waiting.popleft()
            log.warning(
                "hook dropped", hook_event=dropped.event, epoch=dropped.epoch, why="hooks are slower than events"
            )
            self._on_result(dropped.event, False)
        self._waiting.append((hook, facts))
        if self._worker is None or self._worker.done():
            self._worker = asyncio.get_running_loop().create_task(self._work())

    async def close(self) -> None:
        """Wait briefly for queued hooks to finish, then cancel them."""
        if self._worker is None:
            return
        await asyncio.wait({self._worker}, timeout=self._timeout_s + _CLOSE_S)
        await cancel_all(self._worker)

    async def _work(self) -> None:
        while self._waiting:
            hook, facts = self._waiting.popleft()
            try:
                failure = await (self._run(hook, facts) if hook.argv else self._call(hook, facts))
            except Exception as error:  # noqa: BLE001 - a failing hook must not affect the election
                failure = f"{type(error).__name__}: {error}"
            self._on_result(facts.event, not failure)
            if failure:
                log.warning("hook failed", hook=str(hook), hook_event=facts.event, epoch=facts.epoch, why=failure)

    async def _call(self, hook: Hook, facts: HookPayload) -> str:
        assert hook.url is not None
        try:
            answer = await fetch(
                "POST", hook.url, body=msgspec.json.encode(facts), timeout_s=self._timeout_s, external=True
            )
        except HttpFailed as error:
            return str(error)
        if answer.status >= 300:
            return f"answered {answer.status}"
        log.info("hook called", hook=str(hook), hook_event=facts.event, epoch=facts.epoch, status=answer.status)
        return ""

    async def _run(self, hook: Hook, facts: HookPayload) -> str:
        failure, said = await run_command(hook.argv, facts.environment(), timeout_s=self._timeout_s)
        if not failure:
            log.info("hook ran", hook=str(hook), hook_event=facts.event, epoch=facts.epoch, output=said)
        return failure
