"""An aiohttp session that sends each request at most once, and reports whether a failed request may have been sent.

By default aiohttp repeats an idempotent request whose connection breaks, follows redirects and stores cookies. Each of
these would hide from the caller what the server may have executed, so this session does none of them.
"""

import contextlib
import ssl
import string
from collections.abc import AsyncIterator, Iterator, Mapping
from types import SimpleNamespace
from urllib.parse import quote

import aiohttp
from yarl import URL

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.loop_socket import new_loop_socket

_MAX_HEADER_BYTES = 64 << 10

_X509_V_ERR_CERT_HAS_EXPIRED = 10


class HttpFailed(PlasmaError):
    """A request got no usable response. If ``sent`` is true, the server may have executed it."""

    exit_code = ExitCode.UNAVAILABLE

    def __init__(self, message: str, *, sent: bool, hint: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.sent = sent


class ConnectionRefused(HttpFailed):
    """The server's kernel has answered, and nothing listens on the port."""


class CertificateExpired(HttpFailed):
    """The server's certificate has expired by the local clock."""


class Attempt:
    """One request to ``server`` (``host:port``). ``sent`` becomes true as soon as the request has a connection."""

    def __init__(self, server: str, proxy: str | None = None) -> None:
        self.server = server
        self.proxy = proxy
        self.sent = False

    @contextlib.asynccontextmanager
    async def send(
        self,
        session: aiohttp.ClientSession,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send the request and yield its response. Network and protocol errors in the block become `HttpFailed`.

        ``target`` is the path and query. Its escapes are kept as they are, because a signature may cover them.
        """

        async def without_retry(
            request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
        ) -> aiohttp.ClientResponse:
            with self.translate_errors():  # aiohttp retries only after its own exceptions
                return await handler(request)

        with self.translate_errors():
            url = f"{'https' if tls else 'http'}://{self.server}{quote(target, safe=string.punctuation)}"
            async with session.request(
                method,
                URL(url, encoded=True),
                headers=headers,
                data=body or None,
                ssl=tls or True,
                proxy=self.proxy,
                allow_redirects=False,
                middlewares=(without_retry,),
                trace_request_ctx={"attempt": self},
            ) as response:
                yield response

    async def read(self, response: aiohttp.ClientResponse, max_bytes: int) -> bytes:
        """Return the whole body, or raise `HttpFailed` if it is larger than ``max_bytes``."""
        body = bytearray()
        async for part in response.content.iter_any():
            body += part
            if len(body) > max_bytes:
                raise self.failed(f"the response has more than {max_bytes} bytes")
        return bytes(body)

    def failed(self, reason: str, hint: str | None = None, kind: type[HttpFailed] = HttpFailed) -> HttpFailed:
        return kind(f"{self.server}: {reason}", sent=self.sent, hint=hint)

    def timed_out(self, timeout_s: float) -> HttpFailed:
        return self.failed(f"no {'answer' if self.sent else 'connection'} within {timeout_s:g} s")

    @contextlib.contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Raise the errors of aiohttp as `HttpFailed`."""
        try:
            yield
        except aiohttp.ClientConnectorCertificateError as error:
            reason = getattr(error.certificate_error, "verify_message", error.certificate_error)
            has_expired = getattr(error.certificate_error, "verify_code", 0) == _X509_V_ERR_CERT_HAS_EXPIRED
            kind = CertificateExpired if has_expired else HttpFailed
            raise self.failed(f"its certificate is not trusted: {reason}", "--ca FILE", kind) from None
        except aiohttp.ClientHttpProxyError as error:
            raise self.failed(f"the proxy refused the connection with status {error.status}") from None
        except aiohttp.ClientProxyConnectionError as error:
            raise self.failed(f"cannot connect to the proxy: {_describe(error.os_error)}") from None
        except aiohttp.ClientConnectorError as error:
            if isinstance(error.os_error, ConnectionRefusedError):
                raise self.failed("connection refused", kind=ConnectionRefused) from None
            raise self.failed(_describe(error.os_error)) from None
        except aiohttp.ClientOSError as error:
            raise self.failed(_describe(error)) from None
        except aiohttp.ClientResponseError:
            raise self.failed("the response is not valid HTTP") from None
        except (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError):
            raise self.failed("the connection closed before the response was complete") from None
        except (aiohttp.ClientError, aiohttp.http.HttpProcessingError) as error:
            raise self.failed(str(error)) from None


def open_session(connector: aiohttp.BaseConnector | None = None) -> aiohttp.ClientSession:
    """Return a session for `Attempt.send`. It has no timeouts, so the caller must set a deadline."""
    trace = aiohttp.TraceConfig()
    trace.on_connection_create_end.append(_connected)
    trace.on_connection_reuseconn.append(_connected)
    return aiohttp.ClientSession(
        connector=connector or aiohttp.TCPConnector(socket_factory=new_loop_socket),
        timeout=aiohttp.ClientTimeout(),
        cookie_jar=aiohttp.DummyCookieJar(),
        skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
        auto_decompress=False,
        trace_configs=[trace],
        max_line_size=_MAX_HEADER_BYTES,
        max_field_size=_MAX_HEADER_BYTES,
    )


async def _connected(_session: aiohttp.ClientSession, context: SimpleNamespace, _details: object) -> None:
    context.trace_request_ctx["attempt"].sent = True


def _describe(error: OSError) -> str:
    return error.strerror or str(error) or type(error).__name__
