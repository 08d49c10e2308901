"""``/v1/state`` and its stream, from which the command line renders lists and progress."""

import contextlib
from collections.abc import AsyncIterator
from typing import Annotated, Final

import msgspec
from litestar import get
from litestar.params import QueryParameter
from litestar.response import ServerSentEvent, ServerSentEventMessage
from litestar.types import Scope

from plasmacloud.base.problems import NOT_FOUND, STORE, Problem
from plasmacloud.client import Client, ClientError, Mirror
from plasmacloud.common.http_api.guard import actor_of, lists, needs, still_admitted
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.operations.api.state import (
    ClusterState,
    ConsoleLocation,
    Part,
    changes_between,
    prefixes_of,
    without_other_disks,
)
from plasmacloud.operations.api.state_reader import VmMirror, follow_vm, read_state
from plasmacloud.operations.health.snapshot_watcher import follow
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation, locate_vm
from plasmacloud.vmc.service.visibility import sees_cluster, visible_view

_TICK_S: Final = 1.0
"""The longest time between two messages of a stream. A client takes a longer silence for a dead server."""

_Parts = Annotated[list[Part] | None, QueryParameter(name="part", description="Default: inventory.")]
_Protections = Annotated[bool, QueryParameter(name="protections", description="Say which VMs are protected.")]
_ProtectionOf = Annotated[str, QueryParameter(name="protection_of", description="Say that only for this VM.")]
_Assessed = Annotated[bool, QueryParameter(name="assessed", description="Prefer the overview to the records.")]
_Vm = Annotated[str, QueryParameter(name="vm", description="Omit the records of other VMs, except with health.")]
_Last = Annotated[bool, QueryParameter(name="last", description="If the VM has no host now, return its last one.")]


@get("/v1/state", summary="Read the state", responses=refusals(STORE), opt=lists("vm.read"), tags=["state"])
async def get_state(
    client: Client,
    scope: Scope,
    part: _Parts = None,
    protections: _Protections = False,
    protection_of: _ProtectionOf = "",
    assessed: _Assessed = False,
    vm: _Vm = "",
) -> ClusterState:
    """Return the records that the caller may see. Their format follows the release, unlike other routes."""
    return await read_state(
        client,
        actor_of(scope),
        part or ["inventory"],
        protections=protections,
        protection_of=protection_of,
        assessed=assessed,
        vm=vm,
    )


@get("/v1/state/stream", summary="Follow the state", responses=refusals(STORE), opt=lists("vm.read"), tags=["state"])
async def follow_state(
    client: Client, waits: Waits, scope: Scope, part: _Parts = None, vm: _Vm = ""
) -> ServerSentEvent:
    """Stream the state and then its changes as server-sent events, with at least one message a second.

    The stream ends when the caller's token or permission does.
    """
    parts = part or ["inventory"]
    await client.get(prefixes_of(parts)[0], count_only=True)  # Refuse with a status code while that is still possible.
    return ServerSentEvent(_messages(client, waits, scope, parts, "" if "health" in parts else vm))


async def _messages(
    client: Client, waits: Waits, scope: Scope, parts: list[Part], vm: str
) -> AsyncIterator[ServerSentEventMessage]:
    actor = actor_of(scope)
    sent: View = {}
    with contextlib.suppress(ClientError):  # The client reconnects, and is then told the reason.
        async with contextlib.AsyncExitStack() as stack:
            prefixes = prefixes_of(parts)
            watcher = await stack.enter_async_context(follow(client, prefixes)) if "health" in parts else None
            mirror: Mirror | VmMirror
            if vm:
                mirror = await stack.enter_async_context(follow_vm(client, parts, vm))
            else:
                mirror = watcher.mirror if watcher else await stack.enter_async_context(client.mirror(prefixes))
            while not waits.over and still_admitted(scope):
                revision, now = mirror.revision, without_other_disks(visible_view((watcher or mirror).view, actor), vm)
                records, deleted = changes_between(sent, now)
                state = ClusterState(
                    records=records,
                    deleted=deleted,
                    complete=sees_cluster(actor),
                    store=watcher.store if watcher else None,
                    age_s=round((watcher or mirror).age_s, 3),
                )
                yield ServerSentEventMessage(event="state", data=msgspec.json.encode(state))
                sent = now
                async with waits.within(_TICK_S):
                    await mirror.changed(revision)


@get(
    "/v1/vms/{name:str}/location",
    summary="Locate a VM's console",
    responses=refusals(NOT_FOUND, STORE),
    opt=needs("vm.read"),
    tags=["state"],
)
async def locate_console(name: str, client: Client, last: _Last = False) -> ConsoleLocation:
    """Return the host that the WebSocket routes of this VM would connect to now."""
    try:
        place: VmLocation = await locate_vm(client, name, last=last)
    except NoConsole as error:
        raise Problem(NOT_FOUND, str(error), hint=error.hint) from None
    return ConsoleLocation(
        host=place.host, reachable=bool(place.address), over=place.over, screen=place.screen, network=place.network
    )
