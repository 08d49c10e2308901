"""Streaming gRPC methods as JSON over HTTP: requests in one body, answers line by line while the call lasts.

Each line is ``{"result": …}``, or at the end ``{"error": …}`` when the call failed. As in etcd's gateway a body may
hold several requests, one after the other; unlike there, nothing is answered before the body has ended.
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
    """One method."""

    def __init__(
        self,
        path: str,
        request: type[Message],
        reply: type[Message],
        server: Callable[[], Server | None],
        convert: Convert,
    ) -> None:
        """``convert`` runs a conversion of some bytes, wherever it harms nobody."""
        self._path = path
        self._request = request
        self._reply = reply
        self._server = server
        self._convert = convert

    async def __call__(self, request: HttpRequest) -> HttpResponse:
        """The status is that of the first answer, which is waited for."""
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
        """The lines of a call, which ends when nobody wants more of them. Raises `RpcError`."""
        server = self._server()
        assert server is not None, "the request came through it"
        channel = LocalChannel(server, client_name)
        try:
            async with channel.stream(self._path, metadata=metadata) as call:
                sending = asyncio.create_task(_send(call, messages))  # answers may have to be read meanwhile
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
        return  # whoever reads the answers learns it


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
