"""A client for the routes of the machine API that only other machines may call."""

import asyncio
import contextlib
import ssl
from typing import Final, TypeVar

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError, reported_as
from plasmacloud.base.tls import TlsFiles
from plasmacloud.common.http_api.http_client import MAX_ANSWER_BYTES, client_tls, parse_url
from plasmacloud.common.http_api.http_session import Attempt, open_session

T = TypeVar("T")
_HEADERS: Final = {"content-type": "application/json"}


class MachineRefused(PlasmaError):
    """A machine has answered with an error."""

    exit_code = ExitCode.NOT_EXECUTED

    def __init__(self, server: str, status: int, body: bytes) -> None:
        reason = f"status {status}"
        with contextlib.suppress(msgspec.MsgspecError, KeyError, TypeError):
            reason = msgspec.json.decode(body)["detail"]
        super().__init__(f"{server}: {reason}")
        self.status = status


class MachineClient:
    """Sends each request once, with this machine's certificate. Methods raise `HttpFailed` and `MachineRefused`."""

    def __init__(self, tls: TlsFiles | None) -> None:
        self._context: ssl.SSLContext | None = None
        if tls is not None:
            self._context = client_tls(ca=tls.authority, cert=tls.certificate, key=tls.key)
        self._session = open_session()

    async def aclose(self) -> None:
        await self._session.close()

    async def send(self, method: str, url: str, body: object = None, *, timeout_s: float = 30.0) -> bytes:
        """Send ``body`` as JSON, and return the body of the response."""
        target = parse_url(url)
        attempt, content = Attempt(target.netloc), None if body is None else msgspec.json.encode(body)
        try:
            async with (
                asyncio.timeout(timeout_s),
                attempt.send(self._session, method, target.target, _HEADERS, content, self._context) as response,
            ):
                answer = await attempt.read(response, MAX_ANSWER_BYTES)
        except TimeoutError:
            raise attempt.timed_out(timeout_s) from None
        if response.status >= 300:
            raise MachineRefused(target.netloc, response.status, answer)
        return answer

    async def call(self, kind: type[T], method: str, url: str, body: object = None, *, timeout_s: float = 30.0) -> T:
        """Send a request, and decode its JSON response."""
        with reported_as(PlasmaError, f"the response of {url} cannot be read", msgspec.MsgspecError):
            return msgspec.json.decode(await self.send(method, url, body, timeout_s=timeout_s), type=kind)
