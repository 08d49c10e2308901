"""``/v1/events``: a stream of host, pool and VM events, as server-sent events.

https://html.spec.whatwg.org/multipage/server-sent-events.html
"""

from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from litestar import Request, get
from litestar.response import ServerSentEvent, ServerSentEventMessage

from plasmacloud.client import Client
from plasmacloud.common.authorization.guard import needs, still_admitted
from plasmacloud.common.http_api.problems import STORE, refusals
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.service.events import events_between
from plasmacloud.vmc.service.vms import PREFIXES

_ALIVE_S: Final = 10.0
"""The idle time after which a keep-alive comment is sent."""


@get("/v1/events", summary="Stream events", responses=refusals(STORE), opt=needs("vm.read"), tags=["events"])
async def list_events(request: Request[Any, Any, Any], client: Client, waits: Waits) -> ServerSentEvent:
    """Stream events. The first is `live`: a client that reads the lists after it misses no change."""
    return ServerSentEvent(_events(client, waits, lambda: still_admitted(request.scope)))


async def _events(client: Client, waits: Waits, admitted: Callable[[], bool]) -> AsyncIterator[ServerSentEventMessage]:
    reader = InventoryReader()
    async with client.mirror(PREFIXES) as mirror:
        before = reader.read(mirror.view)
        yield ServerSentEventMessage(event="live", data="{}")
        while not waits.over and admitted():
            revision, now = mirror.revision, reader.read(mirror.view)
            for each in events_between(before, now):
                said = {"time": datetime.now(UTC).isoformat(), **msgspec.structs.asdict(each)}
                yield ServerSentEventMessage(event=each.kind, data=msgspec.json.encode(said))
            before = now
            changed = False
            async with waits.within(_ALIVE_S):
                changed = await mirror.changed(revision)
            if not changed:
                yield ServerSentEventMessage(comment="nothing new", data=None)
