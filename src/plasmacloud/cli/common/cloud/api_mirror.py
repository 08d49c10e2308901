"""A live copy of the state from ``/v1/state/stream``, which continues on another server if its own one dies."""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.api_connection import ApiConnection
from plasmacloud.cli.common.cloud.transport import Query
from plasmacloud.client.errors import ClientError, Unavailable
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.operations.api.state import ClusterState, Part, with_changes
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.service.store_health import StoreHealth

if TYPE_CHECKING:
    from plasmacloud.operations.health.snapshot import Snapshot

_PAUSE_S: Final = 0.3
_SILENT_S: Final = 2.0
"""Added to the request timeout. A server sends a message every second."""
_FIRST_ATTEMPTS: Final = 3


class ApiMirror:
    """The records in ``parts``. ``revision`` counts the changes that this process has seen."""

    def __init__(self, api: ApiConnection, parts: Sequence[Part], vm: str = "") -> None:
        self._api = api
        self._query: Query = {"part": parts, "vm": vm}
        self._heard_s = time.monotonic()
        self._updated = asyncio.Event()
        self._error: PlasmaError | None = None
        self.view: View = {}
        self.store: StoreHealth | None = None
        self.revision = 0

    @property
    def age_s(self) -> float:
        """The seconds since the store last responded, as far as this process knows."""
        return time.monotonic() - self._heard_s

    async def changed(self, after_revision: int, timeout: float | None = None) -> bool:
        """Wait for a change. Return False on timeout. Raises `PlasmaError` once the user has lost access."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self.revision <= after_revision and self._error is None:
                    await self._updated.wait()
        if self.revision <= after_revision and self._error is not None:
            raise self._error
        return self.revision > after_revision

    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator["ApiMirror"]:
        """Wait for the first state, and follow the changes for the duration of the block."""
        following = asyncio.create_task(self._follow())
        try:
            await self.changed(0)
            yield self
        finally:
            following.cancel()
            await asyncio.wait([following])

    async def _follow(self) -> None:
        said, attempts = False, 0
        while True:
            attempts += 1
            try:
                async with contextlib.aclosing(self._messages()) as messages:
                    view: View = {}
                    async for state in messages:
                        view, said = self._show(view, state), False
            except (HttpFailed, TimeoutError, msgspec.MsgspecError):
                pass  # Connect again, to whichever server answers.
            except PlasmaError as error:
                if not self.revision or not isinstance(error, ClientError):
                    return self._fail(error)
                if not said:
                    errors.say(f"{error}; retrying")
                    said = True
            if not self.revision and attempts >= _FIRST_ATTEMPTS:
                return self._fail(Unavailable("the API servers accept connections, but send no state"))
            await asyncio.sleep(_PAUSE_S)

    async def _messages(self) -> AsyncGenerator[ClusterState, None]:
        async with self._api.stream("/v1/state/stream", self._query) as response:
            pending = bytearray()
            while True:
                async with asyncio.timeout(self._api.timeout_s + _SILENT_S):
                    data = await response.content.readany()
                if not data:
                    return
                pending += data
                if b"\n" in data:
                    *lines, pending = pending.split(b"\n")
                    for line in lines:
                        if line.startswith(b"data:"):
                            yield msgspec.json.decode(line.removeprefix(b"data:"), type=ClusterState)

    def _show(self, before: View, state: ClusterState) -> View:
        view = with_changes(before, state) if state.records or state.deleted else before
        self._heard_s = time.monotonic() - state.age_s
        if view is not self.view or state.store != self.store or not self.revision:
            self.view, self.store = view, state.store
            self.revision += 1
            self._wake()
        return view

    def _fail(self, error: PlasmaError) -> None:
        self._error = error
        self._wake()

    def _wake(self) -> None:
        updated, self._updated = self._updated, asyncio.Event()
        updated.set()


class ApiHealth:
    """Snapshots of the cluster from a mirror of the part ``health``."""

    def __init__(self, mirror: ApiMirror) -> None:
        from plasmacloud.operations.health.snapshot import SnapshotReader

        self._mirror = mirror
        self._reader = SnapshotReader()
        self._looked = 0
        self._lost: dict[str, int] | None = None

    @property
    def age_s(self) -> float:
        return self._mirror.age_s

    def current(self) -> "Snapshot":
        now_ns, self._looked = time.time_ns(), self._mirror.revision
        found = self._reader.read(self._mirror.view, self._mirror.store, now_ns)
        lost = [host.name for host in found.inventory.hosts.values() if host.lease is None]
        before, since_ns = (self._lost, now_ns) if self._lost is not None else ({}, 0)  # 0: lost before watching began
        self._lost = {name: before.get(name, since_ns) for name in lost}
        return msgspec.structs.replace(found, lost_since_ns=self._lost)

    async def changed(self, timeout_s: float) -> bool:
        return await self._mirror.changed(self._looked, timeout_s)
