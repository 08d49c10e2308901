"""``/v1/servers``: the addresses of the cluster's servers, which `plasma login` stores."""

from litestar import get

from plasmacloud.base.problems import STORE
from plasmacloud.client import Client
from plasmacloud.common.http_api.discovery import KnownServers, read_servers
from plasmacloud.common.http_api.guard import IDENTIFIED
from plasmacloud.common.http_api.problems import refusals


@get("/v1/servers", summary="List the cluster's servers", responses=refusals(STORE), opt=IDENTIFIED)
async def list_servers(client: Client) -> KnownServers:
    """Return the URLs of the API servers and the identity servers."""
    return await read_servers(client)
