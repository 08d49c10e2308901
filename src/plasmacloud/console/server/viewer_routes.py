"""The routes behind graphs, the bucket browser and the query box. Consoles and screens are routes of the VM API."""

import contextlib
from collections.abc import AsyncIterator
from typing import Final

from plasmacloud.base.tasks import in_background
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client
from plasmacloud.console.server.live import LivePages
from plasmacloud.console.server.viewers.bucket_routes import BUCKET_ROUTES
from plasmacloud.console.server.viewers.flaredb_client import FlareDb
from plasmacloud.console.server.viewers.object_store import ObjectStore
from plasmacloud.console.server.viewers.query_routes import QUERY_ROUTES
from plasmacloud.console.server.viewers.usage_graphs import GRAPH_ROUTES, UsageGraphs

VIEWER_ROUTES: Final = (*GRAPH_ROUTES, *QUERY_ROUTES, *BUCKET_ROUTES)


@contextlib.asynccontextmanager
async def open_viewers(client: Client, live: LivePages, tls: TlsFiles | None) -> AsyncIterator[dict[str, object]]:
    """Yield the values that the routes receive by parameter name. ``tls`` is used to connect to other machines."""
    http_tls = None if tls is None else ClientTls(tls, protocols=("http/1.1",))
    flaredb = FlareDb(lambda: live.scene.snapshot.metrics, http_tls)
    graphs = UsageGraphs(lambda: live.scene.snapshot, flaredb, tls)
    async with in_background(graphs.run()):
        yield {
            "graphs": graphs,
            "flaredb": flaredb,
            "objects": ObjectStore(lambda: live.scene.snapshot.objects, http_tls),
        }
