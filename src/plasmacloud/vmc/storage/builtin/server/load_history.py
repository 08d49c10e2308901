"""Keeps the last minutes of the volumes' counters, and answers `LOAD_OPTION` from them."""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import msgspec

from plasmacloud.base.waiting import until_tick_s
from plasmacloud.vmc.model.drive_load import LONGEST_PERIOD_S, LoadReport, VolumeLoad

_INTERVAL_S: Final = 10.0
_REPLY_S: Final = 3.0

_Reading = tuple[float, list[VolumeLoad]]


class LoadHistory:
    """``read`` returns the totals of the volumes whose processes answer."""

    def __init__(self, read: Callable[[], Awaitable[list[VolumeLoad]]]) -> None:
        self._read = read
        self._kept: deque[_Reading] = deque(maxlen=int(LONGEST_PERIOD_S / _INTERVAL_S) + 1)

    async def run(self) -> None:
        while True:
            self._kept.append((time.monotonic(), await self._read()))
            await asyncio.sleep(until_tick_s(_INTERVAL_S))

    def option_handler(self) -> Callable[[bytes], bytes]:
        """Return a blocking handler for the threads of the NBD server. It raises ``OSError``."""
        loop = asyncio.get_running_loop()

        def answer(request: bytes) -> bytes:
            try:
                period_s = msgspec.json.decode(request, type=float)
            except msgspec.MsgspecError as error:
                raise ConnectionError(f"invalid request for the drives' load: {error}") from error
            return msgspec.json.encode(asyncio.run_coroutine_threadsafe(self.report(period_s), loop).result(_REPLY_S))

        return answer

    async def report(self, period_s: float) -> LoadReport:
        """Return the use in about the last ``period_s``, or the totals for 0."""
        volumes, now_s = await self._read(), time.monotonic()
        if not (period_s and self._kept):
            return LoadReport(took_s=0.0, volumes=volumes)
        earlier = min(self._kept, key=lambda reading: abs(now_s - period_s - reading[0]))
        return LoadReport(took_s=now_s - earlier[0], volumes=list(_since(earlier, volumes)))


def _since(earlier: _Reading, volumes: list[VolumeLoad]) -> Iterator[VolumeLoad]:
    """Yield the use since a reading. A volume that existed then, but did not answer, is left out."""
    before = {(each.disk, each.volume): each for each in earlier[1]}
    for load in volumes:
        if (old := before.get((load.disk, load.volume))) is not None and old.began_s == load.began_s:
            yield msgspec.structs.replace(load, use=load.use.since(old.use))
        elif load.began_s >= earlier[0]:
            yield load
