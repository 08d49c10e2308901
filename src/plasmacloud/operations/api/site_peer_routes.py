"""``/v1/site/peer``: the routes that only the other site may call. They check its token instead of an IAM identity."""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from litestar import Request, get, post
from litestar.types import ASGIApp

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.problems import NOT_FOUND, UNAUTHENTICATED, Problem
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import OPEN
from plasmacloud.common.http_api.websocket import Upgrade, WebSocket, require_handshake
from plasmacloud.control.silence import RESUME_COMMAND, is_silent
from plasmacloud.operations.api.site_routes import OwnSite
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.sites import operations, pairing
from plasmacloud.vmc.sites.local_disk import open_disk_channel
from plasmacloud.vmc.sites.peer import PEER_PATH
from plasmacloud.vmc.sites.records import SiteError, SiteReport, linked_vms
from plasmacloud.vmc.storage.shared.images import rounds

_RECHECK_S: Final = 10.0
_Request = Request[Any, Any, Any]


@post(PEER_PATH, status_code=200, opt=OPEN, include_in_schema=False)
async def accept_site(request: _Request, data: pairing.PairingOffer, client: Client) -> dict[str, str]:
    """Pair with the caller."""
    with _secret_of(request) as secret:
        await pairing.accept(client, secret, data)
    return {}


@get(PEER_PATH, opt=OPEN, include_in_schema=False)
async def report_to_site(request: _Request, client: Client, own_site: OwnSite, starting: str = "") -> SiteReport:
    """Return the roles and the progress of the replicated VMs."""
    await _admit(request, client)
    return await operations.read_report(client, own_site.reader, set(starting.split("-")) - {""})


@get(PEER_PATH + "/disks/{uuid:str}", opt=OPEN, include_in_schema=False)
async def send_to_site(request: _Request, uuid: str, client: Client, pools: PoolAccess) -> ASGIApp:
    """Relay the calls of `rounds` to the primary replica of a replicated VM."""
    await _admit(request, client)
    spec = next((spec for spec, _ in linked_vms(await vms.read_inventory(client)) if spec.uuid == uuid), None)
    if spec is None:
        raise Problem(NOT_FOUND, "the VM is not replicated")
    require_handshake(request.scope)

    async def relay(socket: WebSocket) -> None:
        async with open_disk_channel(client, pools.tls, spec) as disk:
            while (frame := await socket.receive()) is not None:
                await disk.send(frame)
                await socket.send(await disk.receive())

    async def until_revoked() -> None:
        while True:
            await asyncio.sleep(_RECHECK_S)
            await _admit(request, client)

    async def session(socket: WebSocket) -> None:
        try:
            await run_until_first_ends(relay(socket), until_revoked())
        except (PlasmaError, Problem) as error:
            await socket.send(msgspec.msgpack.encode(rounds.Failure(str(error))))
            with contextlib.suppress(TimeoutError):  # The caller reads the failure only as the reply to a call.
                await asyncio.wait_for(socket.receive(), _RECHECK_S)
        await socket.close(1000)

    return Upgrade(session, {}, lambda: asyncio.sleep(0))


async def _admit(request: _Request, client: Client) -> None:
    with _secret_of(request) as secret:
        await pairing.check_peer(client, secret)
    if await is_silent(client):
        raise SiteError(f"it was restored from a backup, and waits for `{RESUME_COMMAND}`")


@contextlib.contextmanager
def _secret_of(request: _Request) -> Iterator[str]:
    try:
        yield request.headers.get("authorization", "").removeprefix("Bearer ")
    except pairing.WrongToken as error:
        raise Problem(UNAUTHENTICATED, str(error)) from None
