"""Single HTTP requests with one deadline for connecting, TLS, sending and reading the whole response.

Each request has its own connection, because these requests are rare: hooks, health checks and commands. A task that
polls can use `reusing_connections`.
"""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import aiohttp
import msgspec

from plasmacloud.base.address import is_loopback
from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.loop_socket import new_loop_socket
from plasmacloud.common.http_api.http_session import Attempt, HttpFailed, open_session

MAX_ANSWER_BYTES = 64 << 20
_EXAMPLE = "for example http://127.0.0.1:8997"
_shared_session: ContextVar[aiohttp.ClientSession | None] = ContextVar("shared_session", default=None)


class Answer(NamedTuple):
    """An HTTP response. Header names are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        """Return the decoded body, or raise `HttpFailed` if it is not JSON."""
        try:
            return msgspec.json.decode(self.body)
        except msgspec.DecodeError as error:
            raise HttpFailed(f"the answer (status {self.status}) is not JSON: {error}", sent=True) from None


class Url(NamedTuple):
    """The parts of an absolute http or https URL."""

    text: str
    secure: bool
    host: str
    port: int
    target: str
    netloc: str

    def below(self, path: str) -> "Url":
        """Return the URL of a path below this one."""
        return self._replace(text=self.text.rstrip("/") + path, target=self.target.rstrip("/") + path)


def parse_url(text: str, *, what: str = "URL") -> Url:
    """Read ``http://host:port/path``; ``host:port`` alone means http. Raises `ConfigError` naming ``what``."""
    full = text if "://" in text else f"http://{text}"
    with reported_as(ConfigError, f"{what} {text!r} is not a valid URL", ValueError, hint=_EXAMPLE):
        parts = urlsplit(full)
        port = parts.port
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ConfigError(f"{what} {text!r} is not an http or https URL", hint=_EXAMPLE)
    if parts.username is not None or parts.password is not None:
        raise ConfigError(f"{what} contains a user name", hint="remove USER:PASSWORD@, which is not supported")
    secure = parts.scheme == "https"
    target = parts.path + (f"?{parts.query}" if parts.query else "")
    return Url(full, secure, parts.hostname, port or (443 if secure else 80), target or "/", parts.netloc)


def proxy_for(url: Url) -> str | None:
    """Return the proxy that ``HTTPS_PROXY``, ``HTTP_PROXY`` and ``NO_PROXY`` select. Loopback is never proxied."""
    import urllib.request

    proxy = urllib.request.getproxies().get("https" if url.secure else "http")
    if not proxy or is_loopback(url.host) or urllib.request.proxy_bypass(url.netloc):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def trusting(ca: str | bytes = "", *, ca_file: Path | None = None) -> ssl.SSLContext:
    """Return a client context that trusts a CA (PEM or DER), or else the system's. Raises what `ssl` raises.

    Python 3.13 checks certificates strictly by default, and so refuses a CA from a plain ``openssl req -x509``, which
    curl and browsers accept. The flags are set here so that every version of Python accepts the same servers.
    """
    context = ssl.create_default_context(cafile=ca_file, cadata=ca or None)
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def client_tls(*, ca: Path | None = None, cert: Path | None = None, key: Path | None = None) -> ssl.SSLContext:
    """Return a client context with this CA and certificate. Raises `ConfigError` if a file is unusable."""
    with reported_as(ConfigError, "cannot use the TLS files", OSError, ssl.SSLError):
        context = trusting(ca_file=ca)
        if cert is not None:
            context.load_cert_chain(cert, key)
    return context


@contextlib.asynccontextmanager
async def reusing_connections(idle_s: float) -> AsyncIterator[None]:
    """Let this task's `fetch` calls reuse a connection with the same TLS context that was idle for under ``idle_s``.

    Tasks that are created in the block share its connections, so they must end before it does.
    """
    async with open_session(aiohttp.TCPConnector(keepalive_timeout=idle_s, socket_factory=new_loop_socket)) as session:
        token = _shared_session.set(session)
        try:
            yield
        finally:
            _shared_session.reset(token)


async def fetch(
    method: str,
    url: Url,
    *,
    body: bytes | None = None,
    headers: dict[str, str] | None = None,
    timeout_s: float,
    tls: ssl.SSLContext | None = None,
    max_answer_bytes: int = MAX_ANSWER_BYTES,
    external: bool = False,
) -> Answer:
    """Send one request and return the response, whatever its status, or raise `HttpFailed`.

    Redirects are not followed. An ``external`` request leaves the cluster, so it uses the environment's proxy.
    """
    attempt = Attempt(url.netloc, proxy_for(url) if external else None)
    fields = {"accept": "application/json"} | ({} if body is None else {"content-type": "application/json"})
    fields |= {name.lower(): value for name, value in (headers or {}).items()}
    context = (tls or client_tls()) if url.secure else None
    shared = _shared_session.get()
    try:
        async with (
            asyncio.timeout(timeout_s),
            open_session() if shared is None else contextlib.nullcontext(shared) as session,
            attempt.send(session, method, url.target, fields, body, context) as response,
        ):
            content = await attempt.read(response, max_answer_bytes)
    except TimeoutError:
        raise attempt.timed_out(timeout_s) from None
    return Answer(response.status, {name.lower(): value for name, value in response.headers.items()}, content)
