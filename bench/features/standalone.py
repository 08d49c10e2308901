"""The stages of the services that have a peer. Both systems run on loopback without TLS."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import aiohttp

from bench._services import Servers
from bench.features.system import System


@contextlib.asynccontextmanager
async def served(directory: Path, start: Callable[[Servers], None]) -> AsyncIterator[tuple[System, Servers]]:
    """Start servers, and yield them with a system whose commands reach their store."""
    with Servers(directory / start.__name__) as servers:
        await asyncio.to_thread(start, servers)
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("PLASMA_", "AWS_"))}
        environment |= {
            "PLASMA_COMPILED": os.environ.get("PLASMA_COMPILED", ""),
            "PLASMA_ENDPOINTS": ",".join(servers.endpoints),
            "PLASMA_SERVER_CONFIG": "none.toml",
            "PLASMA_TIMEOUT": "30s",
            "XDG_CONFIG_HOME": str(directory),
        }
        async with aiohttp.ClientSession() as http:
            pids, urls = [it.pid for it in servers.processes], [f"http://{it}" for it in servers.endpoints]
            yield System(directory, http, pids, urls, environment), servers
