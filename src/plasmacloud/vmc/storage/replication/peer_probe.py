"""Probes the other storage servers of a pool by reading a sector from each, several times a second.

A mirror whose peer is gone waits silently, and stalls its guest. Only a probe detects that.
"""

import asyncio
import ssl
from collections.abc import Callable, Mapping
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.storage.nbd import PULSE, connect
from plasmacloud.vmc.storage.tls import PoolTls, TlsMissing

_EVERY_S: Final = 0.25
_RETRY_S: Final = 0.5

log = get_logger("pool")


class PeerProbes:
    """The probes of all peers. ``changed`` is called when a server starts or stops responding."""

    def __init__(self, changed: Callable[[str, bool], None], tls: PoolTls, every_s: float = _EVERY_S) -> None:
        self._every_s = every_s
        self._changed = changed
        self._tls = tls
        self._probes: dict[str, tuple[_Probe, asyncio.Task[None]]] = {}

    @property
    def addresses(self) -> Mapping[str, str]:
        """The addresses of the probed servers, by name."""
        return {name: link.address for name, (link, _) in self._probes.items()}

    @property
    def up(self) -> frozenset[str]:
        """The names of the servers that respond."""
        return frozenset(name for name, (link, _) in self._probes.items() if link.up)

    def follow(self, addresses: Mapping[str, str]) -> None:
        """Probe exactly these servers from now on."""
        for name, (link, task) in list(self._probes.items()):
            if addresses.get(name) != link.address:
                task.cancel()
                del self._probes[name]
                link.hang_up()
        for name in addresses.keys() - self._probes.keys():
            link = _Probe(name, addresses[name], self._changed, self._tls)
            self._probes[name] = link, asyncio.create_task(link.run(self._every_s))

    async def close(self) -> None:
        tasks = [task for _, task in self._probes.values()]
        await cancel_all(*tasks)


class _Probe:
    def __init__(self, name: str, address: str, changed: Callable[[str, bool], None], tls: PoolTls) -> None:
        self.name = name
        self.address = address
        self.up = False
        self._changed = changed
        self._tls = tls
        self._refused = False

    def hang_up(self) -> None:
        """Report the server as down, because it is no longer probed."""
        self._is_up(False)

    async def run(self, every_s: float) -> None:
        while True:
            try:
                await self._ask_on(every_s)
            except (OSError, EOFError, TimeoutError) as error:
                missing = isinstance(error, TlsMissing | ssl.SSLError)
                if self.up or (missing and not self._refused):
                    self._refused = missing
                    log.warning("a storage server does not respond", server=self.name, problem=str(error) or "timeout")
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
