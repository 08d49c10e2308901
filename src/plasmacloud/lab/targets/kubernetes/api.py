"""A small client of the Kubernetes API."""

import ssl
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

import aiohttp
import msgspec

from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.targets.kubernetes.program import HOST

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
_SILENCE_S = 120.0  # the API server sends a bookmark every minute


class KubernetesApi:
    """The administrator's connections to one API server. Every failure is an `AttemptFailed` of unknown outcome."""

    def __init__(self, port: int, authority: Path, token: str) -> None:
        self._session = aiohttp.ClientSession(
            f"https://{HOST}:{port}",
            connector=aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=authority)),
            headers={"authorization": f"Bearer {token}"},
        )

    async def text(self, path: str, body: object = None, *, timeout: float, **query: str) -> str:
        """Send a GET, or a POST if there is a ``body``, and return the body of a successful response."""
        method, limit = "GET" if body is None else "POST", aiohttp.ClientTimeout(timeout)
        try:
            async with self._session.request(method, path, json=body, params=query, timeout=limit) as response:
                text = await response.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            raise _unanswered(error) from error
        if not response.ok:
            raise AttemptFailed(f"status {response.status}: {text[:300]}", AttemptOutcome.UNKNOWN, answered=True)
        return text

    async def json(self, path: str, body: object = None, *, timeout: float, **query: str) -> Any:
        return msgspec.json.decode(await self.text(path, body, timeout=timeout, **query))

    async def watch(self, path: str, **query: str) -> AsyncGenerator[Any, None]:
        """Yield the events of a watch until the server ends it."""
        limit = aiohttp.ClientTimeout(sock_read=_SILENCE_S)
        query |= {"watch": "true", "allowWatchBookmarks": "true"}
        try:
            async with self._session.get(path, params=query, timeout=limit, raise_for_status=True) as response:
                async for line in response.content:
                    yield msgspec.json.decode(line)
        except (aiohttp.ClientError, TimeoutError) as error:
            raise _unanswered(error) from error

    async def close(self) -> None:
        await self._session.close()


def _unanswered(error: Exception) -> AttemptFailed:
    return AttemptFailed(str(error) or "no answer in time", AttemptOutcome.UNKNOWN, answered=False)
