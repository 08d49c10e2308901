"""Whether the other servers of a pool answer: their storage daemons are asked for a sector a few times a second.

A mirror whose other end is gone waits without a word, and its guest with it. So somebody has to ask.
"""

import asyncio
import ssl
from collections.abc import Callable, Mapping
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.storage.daemon import PULSE
from plasmacloud.vmc.storage.nbd import connect
from plasmacloud.vmc.storage.tls import PoolTls, TlsMissing

_EVERY_S: Final = 0.25
_RETRY_S: Final = 0.5

log = get_logger("pool")


class Links:
    """To all of them. ``changed`` is told the name of a server that begins or ceases to answer."""

    def __init__(self, changed: Callable[[str, bool], None], tls: PoolTls, every_s: float = _EVERY_S) -> None:
        self._every_s = every_s
        self._changed = changed
        self._tls = tls
        self._links: dict[str, tuple[_Link, asyncio.Task[None]]] = {}

    @property
    def addresses(self) -> Mapping[str, str]:
        """Those that are followed, by name."""
        return {name: link.address for name, (link, _) in self._links.items()}

    @property
    def up(self) -> frozenset[str]:
        """Those that answer."""
        return frozenset(name for name, (link, _) in self._links.items() if link.up)

    def follow(self, addresses: Mapping[str, str]) -> None:
        """These from now on, and no others."""
        for name, (link, task) in list(self._links.items()):
            if addresses.get(name) != link.address:
                task.cancel()
                del self._links[name]
                link.hang_up()
        for name in addresses.keys() - self._links.keys():
            link = _Link(name, addresses[name], self._changed, self._tls)
            self._links[name] = link, asyncio.create_task(link.run(self._every_s))

    async def close(self) -> None:
        """Follow none any more."""
        tasks = [task for _, task in self._links.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class _Link:
    def __init__(self, name: str, address: str, changed: Callable[[str, bool], None], tls: PoolTls) -> None:
        self.name = name
        self.address = address
        self.up = False
        self._changed = changed
        self._tls = tls
        self._refused = False

    def hang_up(self) -> None:
        """It is not followed any more."""
        self._is_up(False)

    async def run(self, every_s: float) -> None:
        """Until cancelled."""
        while True:
            try:
                await self._ask_on(every_s)
            except (OSError, EOFError, TimeoutError) as error:
                missing = isinstance(error, TlsMissing | ssl.SSLError)
                if self.up or (missing and not self._refused):
                    self._refused = missing
                    log.warning("a server of disks does not answer", server=self.name, problem=str(error) or "timeout")
            finally:
                self._is_up(False)
            await asyncio.sleep(max(_RETRY_S, every_s))

    async def _ask_on(self, every_s: float) -> None:
        async with connect(self.address, PULSE, self._tls) as reader:
            while True:
                await reader.read()
                self._is_up(True)
                await asyncio.sleep(every_s)

    def _is_up(self, up: bool) -> None:
        if up != self.up:
            self.up = up
            self._changed(self.name, up)
