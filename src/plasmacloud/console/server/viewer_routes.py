"""The routes behind the interactive parts of pages. Serial consoles and screens are routes of the VM API."""

import contextlib
from collections.abc import AsyncIterator
from typing import Final

from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.console.server.live import LivePages

VIEWER_ROUTES: Final = ()


@contextlib.asynccontextmanager
async def open_viewers(client: Client, live: LivePages, tls: TlsFiles | None) -> AsyncIterator[dict[str, object]]:
    """Yield the values that the routes receive by parameter name. ``tls`` is used to connect to other machines."""
    yield {}
