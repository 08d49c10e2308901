"""Which API servers a command calls, and with which credentials."""

import asyncio
import math
import ssl
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.common.http_api.circuit_breaker import CircuitBreaker
from plasmacloud.common.http_api.http_client import Url, client_tls, parse_url
from plasmacloud.iam.client.discovery import refresh_servers
from plasmacloud.iam.client.session import good_credentials

API_PORT: Final = 7380


class ApiTarget:
    """The API servers of one invocation. A server that has failed is tried last for the rest of it.

    The caller is identified by ``token``, or else by the certificate ``cert``, or else with ``login`` by the stored
    login. With ``discovered``, the servers came from that login, which is asked again if none of them answers.
    """

    def __init__(
        self,
        servers: tuple[str, ...],
        *,
        timeout_s: float,
        ca: Path | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        token: str = "",
        login: bool = False,
        discovered: bool = False,
        project: str = "",
    ) -> None:
        self.servers = [parse_url(server, what="--api") for server in servers]
        self.breaker = CircuitBreaker(self.servers, open_s=math.inf)
        self.timeout_s = timeout_s
        self.tls: ssl.SSLContext = client_tls(ca=ca, cert=cert, key=key)
        self.project = project
        self._token = token
        self._login = login and not token and cert is None
        self._discovered = discovered

    async def token(self, lock: asyncio.Lock, *, refused: str = "") -> str:
        """Return the bearer token, or an empty string. A login renews the token that a server has ``refused``."""
        if not self._login:
            return self._token
        async with lock:  # The renewal holds a file lock, for which a second task would block the event loop.
            return (await good_credentials(self.timeout_s, refused=refused)).access_token

    async def rediscover(self, lock: asyncio.Lock) -> list[Url]:
        """Ask the identity service for the current servers, and return those that were not known."""
        if not self._discovered:
            return []
        try:
            async with lock:
                now = [parse_url(server) for server in (await refresh_servers(self.timeout_s)).api_servers]
        except PlasmaError:
            return []
        new = [server for server in now if server not in self.servers]
        self.servers = [*new, *self.servers]
        return new
