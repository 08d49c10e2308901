"""What all open pages are drawn from: one look at the store for all of them, however fast it changes.

Nothing here grows with time: the newest happenings are kept, and one scene with the pages that were asked for.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final

from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import Happening, Scene
from plasmacloud.console.web.pages import draw
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.overview import look
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.snapshot_watcher import Follower
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.service.events import news

_KEPT: Final = 500
_AT_LEAST_S: Final = 60.0
_PAUSE_S: Final = 0.1
_REST: Final = 4
"""After a look, the next one waits for so many times as long as it took: a busy cloud does not get a busy console."""
_PAGES: Final = 100


class Live:
    """``version`` rises with each scene."""

    def __init__(self, follower: Follower) -> None:
        self._follower = follower
        self._happenings: deque[Happening] = deque(maxlen=_KEPT)
        self._news = asyncio.Event()
        self._pages: dict[str, Page | None] = {}
        snapshot = follower.look()
        self._before: Inventory = snapshot.inventory
        self._happenings.extendleft(_remembered(snapshot))
        self._troubles: tuple[Advice, ...] = ()
        self.version = 0
        self.scene = self._scene(snapshot)

    @property
    def age_s(self) -> float:
        """Since the store was last heard of."""
        return self._follower.age_s

    async def run(self) -> None:
        """For ever."""
        loop = asyncio.get_running_loop()
        while True:
            await self._follower.changed(_AT_LEAST_S)
            began_s = loop.time()
            self._look()
            await asyncio.sleep(max(_PAUSE_S, _REST * (loop.time() - began_s)))

    async def changed(self, version: int, timeout_s: float) -> None:
        """Wait for a scene that is newer than this one, or until the time is over."""
        try:
            async with asyncio.timeout(timeout_s):
                while self.version <= version:
                    await self._news.wait()
        except TimeoutError:
            pass

    def page(self, path: str) -> Page | None:
        """Drawn once for everybody who looks at it."""
        if path not in self._pages:
            if len(self._pages) >= _PAGES:
                self._pages.clear()
            self._pages[path] = draw(path, self.scene)
        return self._pages[path]

    def tell(self, troubles: Iterable[Advice]) -> None:
        """What was found to hurt some day: shown from the next look on."""
        self._troubles = tuple(troubles)

    def _look(self) -> None:
        snapshot = self._follower.look()
        for each in news(self._before, snapshot.inventory):
            self._happenings.appendleft(
                Happening(at_ns=snapshot.now_ns, kind=each.kind, name=each.name, what=each.what)
            )
        self._before = snapshot.inventory
        self.scene, self._pages = self._scene(snapshot), {}
        self.version += 1
        told, self._news = self._news, asyncio.Event()
        told.set()

    def _scene(self, snapshot: Snapshot) -> Scene:
        return Scene(
            snapshot=snapshot, overview=look(snapshot), happenings=tuple(self._happenings), troubles=self._troubles
        )


def _remembered(snapshot: Snapshot) -> Iterable[Happening]:
    """What the moves of the VMs tell of the time before anybody looked; the oldest first."""
    moves = [(move.detected_ns, vm, move) for vm, known in snapshot.moves.items() for move in known if move.detected_ns]
    for at_ns, vm, move in sorted(moves, key=lambda each: each[:2])[-_KEPT:]:
        yield Happening(
            at_ns=at_ns, kind="vm", name=vm, what=f"{move.cause}: generation {move.generation} on {move.to_host}"
        )
