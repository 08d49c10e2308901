"""JSON over HTTP for gRPC methods, as etcd's gateway speaks it (grpc-gateway version 1).

Bytes travel in base64, 64-bit integers as strings, enums by name; fields have the names of the .proto file, zero values
are left out. Requests may name fields in either spelling; unknown fields are ignored. Unlike etcd's gateway this one
refuses base64 with stray characters (protobuf's own reader would skip them and write to another key).

What is large is converted on a thread, one at a time: a list of a hundred thousand keys takes a second, and the event
loop has other things to do.

A call that is shed because of load is answered with 503 and ``Retry-After``, its body unread: it was not executed.
(etcd's gateway says 429, as it does when a request is too large, which no repetition helps.)
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, TypeVar

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from msgspec.structs import replace

from plasmacloud.rpc.gateway.json_messages import (
    BadJson,
    encode_json,
    error_response,
    forwarded_metadata,
    parse_message,
)
from plasmacloud.rpc.gateway.local_call import call_locally
from plasmacloud.rpc.gateway.streams import BoundStream
from plasmacloud.rpc.limits import MIB
from plasmacloud.rpc.server.routes import Shedding
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import RpcError, StatusCode
from plasmacloud.rpc.web import JSON, HttpRequest, HttpResponse, WebTable

if TYPE_CHECKING:
    from plasmacloud.rpc.server.server import Server

T = TypeVar("T")

_SHED: Final = StatusCode.RESOURCE_EXHAUSTED
_LARGE_BYTES: Final = 16 * 1024
_MAX_WAITING_BYTES: Final = 64 * MIB
_MAX_REPLY_BYTES: Final = 256 * MIB  # in the form of gRPC; small values take up ten times as much on their way to JSON


class Gateway:
    """Binds HTTP paths of a `WebTable` to the methods of a `ServiceTable`."""

    def __init__(self, table: ServiceTable, web: WebTable) -> None:
        self._table = table
        self._web = web
        self._converter = _Converter()

    def bind_missing(self, paths: Mapping[str, str]) -> None:
        """HTTP path to gRPC path of methods that clients may look for and that nobody serves."""
        for http_path, path in paths.items():
            self._web.post(http_path, partial(_answer_missing, path))

    def bind_streams(
        self, bindings: Mapping[str, str], file: FileDescriptor, server: Callable[[], Server | None]
    ) -> None:
        """As `bind`, for methods that answer with many messages. ``server`` finds who serves them."""
        for http_path, path in bindings.items():
            request, reply = _messages(file, path)
            self._web.post(http_path, BoundStream(path, request, reply, server, self._converter.convert))

    def bind(self, bindings: Mapping[str, str], file: FileDescriptor) -> None:
        """``bindings``: HTTP path to gRPC path; ``file`` describes the services."""
        for http_path, path in bindings.items():
            request, reply = _messages(file, path)
            self._web.post(http_path, _Bound(self._table, self._web, self._converter, path, request, reply))


def _messages(file: FileDescriptor, path: str) -> tuple[type[Message], type[Message]]:
    service, method = path.strip("/").split("/")
    described = file.services_by_name[service.rpartition(".")[2]].methods_by_name[method]
    return GetMessageClass(described.input_type), GetMessageClass(described.output_type)


async def _answer_missing(path: str, _: HttpRequest) -> HttpResponse:
    return error_response(StatusCode.UNIMPLEMENTED, f"unknown method {path}")


class _Converter:
    """Does what is large on a thread, one after the other, and knows how much waits for that."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "plasma-json")
        self._waiting_bytes = 0

    def close(self) -> None:
        """Wait for what is under way, and end the thread."""
        self._thread.shutdown()

    def is_occupied(self) -> bool:
        """Whether so much waits that further large answers had better not come."""
        return self._waiting_bytes > _MAX_WAITING_BYTES

    async def convert(self, convert: Callable[[bytes], T], data: bytes) -> T:
        if len(data) <= _LARGE_BYTES:
            return convert(data)
        self._waiting_bytes += len(data)
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, convert, data)
        finally:
            self._waiting_bytes -= len(data)


class _Bound:
    """One method."""

    def __init__(
        self,
        table: ServiceTable,
        web: WebTable,
        converter: _Converter,
        path: str,
        request: type[Message],
        reply: type[Message],
    ) -> None:
        self._table = table
        self._converter = converter
        self._web = web
        route = table.routes[path.encode()]
        self._shedding, self._calls = route.shedding, route.calls
        self._path = path
        self._request = request
        self._reply = reply

    async def __call__(self, request: HttpRequest) -> HttpResponse:
        shedding = self._shedding
        if shedding is not None and (request.late or shedding.due()):
            return self._shed(shedding)
        try:
            body = await self._converter.convert(self._parse, request.body)
            occupied = self._converter.is_occupied
            self._calls.started += 1
            reply = await call_locally(
                self._table,
                self._path,
                body,
                metadata=forwarded_metadata(request),
                client_name=request.client_name,
                occupied=occupied,
            )
        except BadJson as error:
            return error_response(StatusCode.INVALID_ARGUMENT, str(error))
        except RpcError as error:
            self._calls.fail(error.code)
            if shedding is not None and (error.code, error.message) == (_SHED, shedding.message):
                return self._shed(shedding)
            return error_response(error.code, error.message)
        if len(reply) > _MAX_REPLY_BYTES:
            return error_response(_SHED, f"the answer has {len(reply)} bytes, ask for a part of it, or use gRPC")
        return HttpResponse(200, await self._converter.convert(self._render, reply), JSON)

    def _parse(self, body: bytes) -> bytes:
        return parse_message(self._request, body).SerializeToString()

    def _render(self, reply: bytes) -> bytes:
        return encode_json(self._reply.FromString(reply))

    def _shed(self, shedding: Shedding) -> HttpResponse:
        self._web.shed += 1
        refusal = error_response(_SHED, shedding.message)
        return replace(refusal, status=HTTPStatus.SERVICE_UNAVAILABLE, headers=(("retry-after", "1"),))
