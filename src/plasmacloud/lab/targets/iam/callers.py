"""Callers of the service: each holds a token and asks all the time, the next question when the last one is answered."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from plasmacloud.lab.engine.change_signal import Changes
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.http_connection import HttpLink
from plasmacloud.lab.targets.iam.observations import Entry, ServiceRequest
from plasmacloud.lab.targets.iam.servers import STORE_AWAY, UNAUTHENTICATED, Login, read_refusal

PATH: Final = "/v1/vms"
_TIMEOUT_S: Final = 5.0
_REFUSALS: Final = (UNAUTHENTICATED, 403)


class Caller:
    """``token``: as it is now. ``login``: renews it when it is refused, once for each request; None: nobody can."""

    def __init__(self, name: str, token: str = "", login: Login | None = None) -> None:
        self.name = name
        self._token = token
        self._login = login
        self.newest: ServiceRequest | None = None

    @property
    def token(self) -> str:
        return self._login.token if self._login is not None else self._token

    async def ask(self, link: HttpLink, trial: int) -> ServiceRequest:
        """One request, as a program makes it that has logged in."""
        sent_ns = time.monotonic_ns()
        token = self.token
        entry, problem = await _ask(link, token)
        renewed = entry is Entry.REFUSED and self._login is not None
        if renewed:
            assert self._login is not None
            try:
                await self._login.renew(token, timeout=_TIMEOUT_S)
                entry, problem = await _ask(link, self.token)
            except AttemptFailed as failed:
                problem = f"{problem}; not renewed: {failed}"
        self.newest = ServiceRequest(trial, self.name, sent_ns, time.monotonic_ns(), entry, problem, renewed)
        return self.newest


async def _ask(link: HttpLink, token: str) -> tuple[Entry, str]:
    """How the service takes this token, and what it says beside that."""
    headers = {"accept": "application/json", "authorization": f"Bearer {token}"}
    try:
        answer = await link.send("GET", PATH, headers, b"", timeout=_TIMEOUT_S)
    except AttemptFailed as failed:
        return Entry.SILENT, str(failed)
    if answer.status < 400:
        return Entry.LET_IN, ""
    said = read_refusal(answer)
    if said.kind == STORE_AWAY:
        return Entry.LET_IN, said.kind  # who calls is known; what he asks for is in the store
    entry = Entry.REFUSED if answer.status in _REFUSALS or answer.status == 503 else Entry.SILENT
    return entry, f"{answer.status} {said.kind}: {said.detail}"


class Callers:
    """All of them. ``port``: of the service. ``record`` hears of each request."""

    def __init__(self, port: int, period_s: float, record: Callable[[ServiceRequest], None]) -> None:
        self.trial = 0
        self._port = port
        self._period_s = period_s
        self._record = record
        self._changes = Changes()
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def add(self, caller: Caller, period_s: float | None = None) -> None:
        """He begins to ask."""
        self._tasks[caller.name] = asyncio.create_task(self._run(caller, period_s or self._period_s))

    def remove(self, caller: Caller) -> None:
        """He asks no more."""
        self._tasks.pop(caller.name).cancel()

    async def wait(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until it holds; it is evaluated after every answer. Raises what broke a caller."""

        def holds() -> bool:
            for task in self._tasks.values():
                if task.done():
                    task.result()
            return condition()

        return await self._changes.until(holds, timeout=timeout)

    async def stop(self) -> None:
        """Nobody asks any more."""
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def _run(self, caller: Caller, period_s: float) -> None:
        link = HttpLink("127.0.0.1", self._port)
        loop = asyncio.get_running_loop()
        due = loop.time()
        try:
            while True:
                self._record(await caller.ask(link, self.trial))
                self._changes.tell()
                due = max(due + period_s, loop.time())
                await asyncio.sleep(due - loop.time())
        finally:
            link.drop()
