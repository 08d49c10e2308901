"""Keeps a server's appliances running between requests, because a boot takes much longer than a listing.

A session has exactly one backup, and serves one project. It grants nothing: each request is authorized and finds its
backup by itself. A session ends when it is idle, when it has failed, or to make room for another.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import Final, NamedTuple

from plasmacloud.backup.files.browser import FileBrowser
from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.tasks import retrieve_exception

IDLE_S: Final = 300.0
MOST_SESSIONS: Final = 4
MOST_PER_PROJECT: Final = 2

Opener = Callable[[], AbstractAsyncContextManager[FileBrowser]]


class TooManySessions(PlasmaError):
    """All the appliances that a request may use are busy."""

    exit_code = ExitCode.NOT_EXECUTED


class SessionKey(NamedTuple):
    project: str
    place: str
    folder: str
    backup: str


class _Session:
    def __init__(self, opener: Opener) -> None:
        self.users = 0
        self.idle_timer: asyncio.TimerHandle | None = None
        self.browser = asyncio.Future[FileBrowser]()
        self.browser.add_done_callback(retrieve_exception)
        self.ending = asyncio.Event()
        self.task = asyncio.create_task(self._run(opener), context=contextvars.Context())  # It outlives its request.

    async def _run(self, opener: Opener) -> None:
        try:
            async with opener() as browser:
                self.browser.set_result(browser)
                await self.ending.wait()
        except Exception as error:
            if self.browser.done():
                raise
            self.browser.set_exception(error)
        finally:
            self.browser.cancel()

    @property
    def has_failed(self) -> bool:
        return self.task.done() or (self.browser.done() and not self.browser.result().is_usable)


class FileSessions:
    """The appliances of one server."""

    def __init__(self) -> None:
        self._running: dict[_Session, SessionKey] = {}  # The least recently used comes first.
        self._ending = set[asyncio.Task[None]]()

    @contextlib.asynccontextmanager
    async def use(self, key: SessionKey, opener: Opener) -> AsyncIterator[FileBrowser]:
        """Yield a backup's browser, which ``opener`` starts unless it is running. Raises `PlasmaError`."""
        for failed in [each for each in self._running if each.has_failed and not each.users]:
            self._end(failed)
        session = next((each for each, its in self._running.items() if its == key and not each.has_failed), None)
        if session is None:
            self._make_room(key.project)
            session = _Session(opener)
        self._running[session] = self._running.pop(session, key)
        session.users += 1
        if session.idle_timer is not None:
            session.idle_timer.cancel()
        try:
            yield await asyncio.shield(session.browser)
        finally:
            session.users -= 1
            if not session.users and (session.has_failed or not session.browser.done()):
                self._end(session)
            elif not session.users:
                session.idle_timer = asyncio.get_running_loop().call_later(IDLE_S, self._end, session)

    def _make_room(self, project: str) -> None:
        own = [each for each, key in self._running.items() if key.project == project]
        if len(own) < MOST_PER_PROJECT and len(self._running) < MOST_SESSIONS:
            return
        rivals = own if len(own) >= MOST_PER_PROJECT else list(self._running)
        if (idle := next((each for each in rivals if not each.users), None)) is None:
            problem = f"this server is already reading files from {len(rivals)} other backups"
            raise TooManySessions(problem, hint="try again when a download has ended, or use another server")
        self._end(idle)

    def _end(self, session: _Session) -> None:
        del self._running[session]
        if session.idle_timer is not None:
            session.idle_timer.cancel()
        session.ending.set()
        if not session.browser.done():
            session.task.cancel()
        self._ending.add(session.task)
        session.task.add_done_callback(self._ending.discard)
