"""The caller workload: each caller holds a token and sends requests to the service, one at a time."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.change_signal import ChangeSignal
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.http_connection import HttpLink
from plasmacloud.lab.targets.iam.observations import Entry, ServiceRequest
from plasmacloud.lab.targets.iam.servers import STORE_AWAY, UNAUTHENTICATED, Login, read_refusal

PATH: Final = "/v1/vms"
_TIMEOUT_S: Final = 5.0
_REFUSALS: Final = (UNAUTHENTICATED, 403)


class Caller:
    """A client of the service. If ``login`` is given, a rejected token is renewed at most once per request."""

    def __init__(self, name: str, token: str = "", login: Login | None = None) -> None:
        self.name = name
        self._token = token
        self._login = login
        self.newest: ServiceRequest | None = None

    @property
    def token(self) -> str:
        return self._login.token if self._login is not None else self._token

    async def ask(self, link: HttpLink, trial: int) -> ServiceRequest:
        """Send one request. If the token is rejected and can be renewed, renew it and retry."""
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
                problem = f"{problem}; token renewal failed: {failed}"
        self.newest = ServiceRequest(trial, self.name, sent_ns, time.monotonic_ns(), entry, problem, renewed)
        return self.newest


async def _ask(link: HttpLink, token: str) -> tuple[Entry, str]:
    """Return whether the service admitted the token, and the problem that it reported, if any."""
    headers = {"accept": "application/json", "authorization": f"Bearer {token}"}
    try:
        answer = await link.send("GET", PATH, headers, b"", timeout=_TIMEOUT_S)
    except AttemptFailed as failed:
        return Entry.SILENT, str(failed)
    if answer.status < 400:
        return Entry.LET_IN, ""
    said = read_refusal(answer)
    if said.kind == STORE_AWAY:
        return Entry.LET_IN, said.kind  # authenticated; only the requested data is unavailable
    entry = Entry.REFUSED if answer.status in _REFUSALS or answer.status == 503 else Entry.SILENT
    return entry, f"{answer.status} {said.kind}: {said.detail}"


class Callers:
    """All callers of the service at ``port``. ``record`` is called with each finished request."""

    def __init__(self, port: int, period_s: float, record: Callable[[ServiceRequest], None]) -> None:
        self.trial = 0
        self._port = port
        self._period_s = period_s
        self._record = record
        self._changes = ChangeSignal()
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def add(self, caller: Caller, period_s: float | None = None) -> None:
        """Start sending the caller's requests."""
        self._tasks[caller.name] = asyncio.create_task(self._run(caller, period_s or self._period_s))

    def remove(self, caller: Caller) -> None:
        """Stop sending the caller's requests."""
        self._tasks.pop(caller.name).cancel()

    async def wait(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until ``condition`` holds, evaluating it after every response.

        Re-raises a crashed caller's exception.
        """

        def holds() -> bool:
            for task in self._tasks.values():
                if task.done():
                    task.result()
            return condition()

        return await self._changes.until(holds, timeout=timeout)

    async def stop(self) -> None:
        await cancel_all(*self._tasks.values())

    async def _run(self, caller: Caller, period_s: float) -> None:
        link = HttpLink("127.0.0.1", self._port)
        loop = asyncio.get_running_loop()
        due = loop.time()
        try:
            while True:
                self._record(await caller.ask(link, self.trial))
                self._changes.notify()
                due = max(due + period_s, loop.time())
                await asyncio.sleep(due - loop.time())
        finally:
            link.drop()
