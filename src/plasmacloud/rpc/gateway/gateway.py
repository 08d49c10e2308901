"""JSON over HTTP for gRPC methods, compatible with etcd's gateway (grpc-gateway version 1).

Bytes are base64, 64-bit integers are strings, and enums are names. Fields use their .proto names, and zero values are
omitted. Requests may also use camelCase names; unknown fields are ignored. Unlike etcd's gateway, this one rejects
base64 with stray characters, which protobuf's parser would skip, writing to a different key.

Large messages are converted on a thread, one at a time, because a list of 100,000 keys would block the event loop for a
second.

A call that is shed under load is not parsed or executed, and gets 503 with ``Retry-After``. (etcd's gateway returns
429, which it also uses for oversized requests that no retry can fix.)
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
_MAX_REPLY_BYTES: Final = 256 * MIB  # as protobuf; converting small values to JSON takes ten times as much memory


class Gateway:
    """Binds HTTP paths of a `WebTable` to the methods of a `ServiceTable`."""

    def __init__(self, table: ServiceTable, web: WebTable) -> None:
        self._table = table
        self._web = web
        self._converter = _Converter()

    def bind_missing(self, paths: Mapping[str, str]) -> None:
        """Answer with UNIMPLEMENTED at these paths. ``paths`` maps HTTP paths to gRPC paths."""
        for http_path, path in paths.items():
            self._web.post(http_path, partial(_answer_missing, path))

    def bind_streams(
        self, bindings: Mapping[str, str], file: FileDescriptor, server: Callable[[], Server | None]
    ) -> None:
        """Bind streaming methods, as `bind` does for unary ones. ``server`` returns the server that handles them."""
        for http_path, path in bindings.items():
            request, reply = _messages(file, path)
            self._web.post(http_path, BoundStream(path, request, reply, server, self._converter.convert))

    def bind(self, bindings: Mapping[str, str], file: FileDescriptor) -> None:
        """Bind unary methods. ``bindings`` maps HTTP paths to gRPC paths, and ``file`` describes the services."""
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
    """Runs large conversions on one worker thread and tracks the backlog."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "plasma-json")
        self._waiting_bytes = 0

    def close(self) -> None:
        """Wait for pending conversions and stop the thread."""
        self._thread.shutdown()

    def is_occupied(self) -> bool:
        """Return whether the backlog is so large that further large responses should wait."""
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
    """The HTTP handler of one unary method."""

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
            return error_response(_SHED, f"response of {len(reply)} bytes is too large; request less or use gRPC")
        return HttpResponse(200, await self._converter.convert(self._render, reply), JSON)

    def _parse(self, body: bytes) -> bytes:
        return parse_message(self._request, body).SerializeToString()

    def _render(self, reply: bytes) -> bytes:
        return encode_json(self._reply.FromString(reply))

    def _shed(self, shedding: Shedding) -> HttpResponse:
        self._web.shed += 1
        refusal = error_response(_SHED, shedding.message)
        return replace(refusal, status=HTTPStatus.SERVICE_UNAVAILABLE, headers=(("retry-after", "1"),))
