"""``/v1/events``: a stream of host, pool and VM events, as server-sent events.

https://html.spec.whatwg.org/multipage/server-sent-events.html
"""

import time
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from litestar import Request, get
from litestar.response import ServerSentEvent, ServerSentEventMessage

from plasmacloud.base.problems import STORE
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of, lists, still_admitted
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.actor import Actor
from plasmacloud.vmc.api.bodies import ProjectFilter
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.service.events import events_between
from plasmacloud.vmc.service.visibility import in_project, visible_events
from plasmacloud.vmc.service.vms.live_inventory import follow_inventory

_ALIVE_S: Final = 10.0
"""The interval between keep-alive comments."""


@get("/v1/events", summary="Stream events", responses=refusals(STORE), opt=lists("vm.read"), tags=["events"])
async def list_events(
    request: Request[Any, Any, Any], client: Client, waits: Waits, project: ProjectFilter = ""
) -> ServerSentEvent:
    """Stream events. The first is `live`: a client that reads the lists after it misses no change."""
    return ServerSentEvent(
        _events(client, waits, lambda: still_admitted(request.scope), actor_of(request.scope), project)
    )


async def _events(
    client: Client, waits: Waits, admitted: Callable[[], bool], actor: Actor, project: str
) -> AsyncIterator[ServerSentEventMessage]:
    async with follow_inventory(client) as live:
        mirror, before = live.mirror, live.current().inventory
        yield ServerSentEventMessage(event="live", data="{}")
        alive_at_s = time.monotonic() + _ALIVE_S
        while not waits.over and admitted():
            revision, now = mirror.revision, live.current().inventory
            for each in visible_events(events_between(before, now), actor):
                if each.kind == "vm" and not in_project(each.name, project):
                    continue
                said = {"time": datetime.now(UTC).isoformat(), **msgspec.structs.asdict(each)}
                yield ServerSentEventMessage(event=each.kind, data=msgspec.json.encode(said))
            before = now
            async with waits.within(max(0.0, alive_at_s - time.monotonic())):
                await mirror.changed(revision)
            if time.monotonic() >= alive_at_s:  # Changes that this caller may not see do not keep the stream alive.
                alive_at_s = time.monotonic() + _ALIVE_S
                yield ServerSentEventMessage(comment="nothing new", data=None)
