"""Streaming gRPC methods as JSON over HTTP: requests in one body, and one response per line while the call lasts.

Each line is ``{"result": …}``; a failed call ends with ``{"error": …}``. As in etcd's gateway, a body may hold several
requests. Unlike in etcd, no response is sent before the body has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from plasmacloud.rpc.client.channel import ClientStream
from plasmacloud.rpc.gateway.json_messages import (
    HTTP_STATUS,
    BadJson,
    encode_json,
    error_response,
    forwarded_metadata,
    parse_messages,
)
from plasmacloud.rpc.gateway.local_channel import LocalChannel
from plasmacloud.rpc.status import Metadata, RpcError, StatusCode
from plasmacloud.rpc.web import JSON, HttpRequest, HttpResponse, json_response

if TYPE_CHECKING:
    from plasmacloud.rpc.server.server import Server

Convert = Callable[[Callable[[bytes], Any], bytes], Awaitable[Any]]


class BoundStream:
    """The HTTP handler of one streaming method."""

    def __init__(
        self,
        path: str,
        request: type[Message],
        reply: type[Message],
        server: Callable[[], Server | None],
        convert: Convert,
    ) -> None:
        """``convert`` runs a conversion function on bytes, off the event loop if they are large."""
        self._path = path
        self._request = request
        self._reply = reply
        self._server = server
        self._convert = convert

    async def __call__(self, request: HttpRequest) -> HttpResponse:
        """Wait for the first response, which determines the HTTP status, and stream the rest."""
        try:
            messages = await self._convert(self._parse, request.body)
        except BadJson as error:
            return error_response(StatusCode.INVALID_ARGUMENT, str(error))
        answers = self._answers(messages, forwarded_metadata(request), request.client_name)
        try:
            first = await anext(answers, None)
        except RpcError as error:
            return _error_line(error)
        except BaseException:
            await answers.aclose()
            raise
        return HttpResponse(200, content_type=JSON, pieces=_lines(first, answers))

    def _parse(self, body: bytes) -> list[bytes]:
        return [message.SerializeToString() for message in parse_messages(self._request, body)]

    def _render(self, reply: bytes) -> bytes:
        return b'{"result":%s}\n' % encode_json(self._reply.FromString(reply))

    async def _answers(
        self, messages: Sequence[bytes], metadata: Metadata, client_name: str
    ) -> AsyncGenerator[bytes, None]:
        """Yield the response lines of a call. Closing the generator ends the call. Raises `RpcError`."""
        server = self._server()
        assert server is not None, "a gateway request needs a running server"
        channel = LocalChannel(server, client_name)
        try:
            async with channel.stream(self._path, metadata=metadata) as call:
                sending = asyncio.create_task(_send(call, messages))  # responses may have to be read meanwhile
                try:
                    async for reply in call:
                        yield await self._convert(self._render, reply)
                finally:
                    sending.cancel()
        finally:
            await channel.close()


async def _send(call: ClientStream, messages: Sequence[bytes]) -> None:
    try:
        for message in messages:
            await call.send(message)
        call.done_sending()
    except RpcError:
        return  # the response reader gets the same error


async def _lines(first: bytes | None, answers: AsyncGenerator[bytes, None]) -> AsyncGenerator[bytes, None]:
    try:
        if first is not None:
            yield first
            async for line in answers:
                yield line
    except RpcError as error:
        yield _error_line(error).body
    finally:
        await answers.aclose()


def _error_line(error: RpcError) -> HttpResponse:
    status = HTTP_STATUS[error.code]
    said = {
        "grpc_code": int(error.code),
        "http_code": int(status),
        "message": error.message,
        "http_status": status.phrase,
    }
    return json_response({"error": said}, status)
