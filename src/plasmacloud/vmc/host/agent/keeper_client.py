"""The agent's side of `vmc.host.protocol`."""

import asyncio
import contextlib
import itertools
from types import TracebackType
from typing import Any, Self

from plasmacloud.base.errors import PlasmaError, reported_as
from plasmacloud.vmc.host import protocol
from plasmacloud.vmc.host.protocol import GuestView, KeeperRequest, View

_ANSWER_WITHIN_S = 10.0


class KeeperGone(PlasmaError):
    """The keeper has exited or cannot be reached."""


class KeeperTimeout(PlasmaError):
    """The keeper did not answer in time; it may still carry out the request."""


class KeeperRefused(PlasmaError):
    """The keeper refused a request and did nothing."""


class KeeperClient:
    """A connection to the keeper, used with ``async with``. ``changed`` is set on each view and on disconnect."""

    def __init__(self, path: str, changed: asyncio.Event) -> None:
        self._path = path
        self._ids = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[str]] = {}
        self._view: View | None = None
        self._first = asyncio.Event()
        self._next = asyncio.Event()  # replaced after each view
        self._changed = changed
        self.gone = asyncio.Event()

    async def __aenter__(self) -> Self:
        with reported_as(KeeperGone, "the keeper cannot be reached", OSError):
            async with asyncio.timeout(_ANSWER_WITHIN_S):
                self._reader, self._writer = await asyncio.open_unix_connection(
                    self._path, limit=protocol.MAX_REPLY_BYTES
                )
                self._listening = asyncio.create_task(self._listen())
                await self._first.wait()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._listening.cancel()
        await asyncio.wait({self._listening})
        self._writer.close()

    @property
    def view(self) -> View:
        assert self._view is not None, "the first view arrives on connecting"
        return self._view

    @property
    def guests(self) -> dict[str, GuestView]:
        """The keeper's guests by VM name."""
        return {guest.vm: guest for guest in self.view.guests}

    async def request(
        self, kind: type[KeeperRequest], *, answer_within_s: float = _ANSWER_WITHIN_S, **fields: Any
    ) -> None:
        """Send a request, such as ``request(Pause, vm="web", generation=3)``, and wait for the answer.

        Raises `KeeperRefused`, `KeeperTimeout` or `KeeperGone`.
        """
        number = next(self._ids)
        answer = self._waiting[number] = asyncio.get_running_loop().create_future()
        try:
            if self.gone.is_set():
                raise KeeperGone("the keeper has exited")
            self._writer.write(protocol.encode(kind(id=number, **fields)))
            async with asyncio.timeout(answer_within_s):
                refused = await answer
        except TimeoutError as error:
            raise KeeperTimeout(f"the keeper did not answer within {answer_within_s:g} s") from error
        finally:
            del self._waiting[number]
        if refused:
            raise KeeperRefused(refused)

    async def wait_for_change(self, guest: GuestView, within_s: float) -> None:
        """Wait up to ``within_s`` seconds for the keeper to report a change to the guest."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while self.guests.get(guest.vm) == guest and not self.gone.is_set():
                    await self._next.wait()

    async def wait_for_new_view(self, view: View) -> None:
        """Wait until the keeper sends a view newer than ``view``."""
        while self._view is view and not self.gone.is_set():
            await self._next.wait()

    async def _listen(self) -> None:
        try:
            async for line in self._reader:
                match protocol.decode_reply(line):
                    case View() as view:
                        self._view = view
                        self._first.set()
                        self._changed.set()
                        self._next.set()
                        self._next = asyncio.Event()
                    case protocol.Answer() as answer:
                        waiting = self._waiting.get(answer.id)
                        if waiting is not None and not waiting.done():  # done: the caller has just timed out
                            waiting.set_result(answer.refused)
        finally:
            self.gone.set()
            self._changed.set()
            self._next.set()
            for waiting in self._waiting.values():
                if not waiting.done():
                    waiting.set_exception(KeeperGone("the keeper has exited"))
