"""One watch for several mirrors of a client. It runs for as long as any of them is open."""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Self

from plasmacloud.base.keys import Key, encode
from plasmacloud.client.errors import Unavailable
from plasmacloud.client.mirror import Mirror

if TYPE_CHECKING:
    from plasmacloud.client.client import Client


class SharedWatch:
    """Keeps the mirror ``source`` of all ``prefixes``, which passes each change on to its parts."""

    def __init__(self, client: "Client", prefixes: Sequence[Key], timeout_s: float) -> None:
        self._client, self._prefixes, self._timeout_s = client, tuple(map(encode, prefixes)), timeout_s
        self.source = Mirror(client, prefixes)
        self._opening = asyncio.Lock()

    def covers(self, prefixes: Sequence[Key]) -> bool:
        return all(encode(prefix).startswith(self._prefixes) for prefix in prefixes)

    async def add(self, part: Mirror) -> None:
        """Fill a mirror. Like any new mirror, it shows every write that has been acknowledged. Raises `ClientError`."""
        async with self._opening:
            if is_first := not self.source._parts:
                await self.source.__aenter__()
            self.source._add_part(part)
        try:
            if not is_first:
                latest = (await self._client.get(self._prefixes[0], count_only=True)).header.revision
                if not await self.source.reached(latest, self._timeout_s):
                    raise Unavailable("the watch of the store has fallen behind")
        except BaseException:
            await self.remove(part)
            raise

    async def remove(self, part: Mirror) -> None:
        self.source._parts.remove(part)
        if not self.source._parts:
            unused, self.source = self.source, Mirror(self._client, self._prefixes)
            await unused.__aexit__(None, None, None)


class PartialMirror(Mirror):
    """A mirror that gets its changes from a `SharedWatch`."""

    def __init__(self, client: "Client", prefixes: Sequence[Key], shared: SharedWatch) -> None:
        super().__init__(client, prefixes)
        self._shared = shared

    @property
    def age_s(self) -> float:
        return self._shared.source.age_s

    async def reached(self, revision: int, timeout: float | None = None) -> bool:
        return await self._shared.source.reached(revision, timeout)

    async def __aenter__(self) -> Self:
        await self._shared.add(self)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._shared.remove(self)
