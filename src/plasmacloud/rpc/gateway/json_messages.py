"""Conversion between protobuf messages and the JSON format of grpc-gateway version 1."""

from __future__ import annotations

import binascii
import json
from base64 import b64decode
from collections.abc import Iterator, Mapping
from http import HTTPStatus
from typing import Any, Final, cast

from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

from plasmacloud.rpc.status import StatusCode
from plasmacloud.rpc.web import HttpRequest, HttpResponse, json_response

HTTP_STATUS: Final[Mapping[StatusCode, HTTPStatus]] = {
    StatusCode.OK: HTTPStatus.OK,
    StatusCode.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
    StatusCode.UNKNOWN: HTTPStatus.INTERNAL_SERVER_ERROR,
    StatusCode.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    StatusCode.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    StatusCode.NOT_FOUND: HTTPStatus.NOT_FOUND,
    StatusCode.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    StatusCode.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    StatusCode.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    StatusCode.FAILED_PRECONDITION: HTTPStatus.BAD_REQUEST,
    StatusCode.ABORTED: HTTPStatus.CONFLICT,
    StatusCode.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    StatusCode.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    StatusCode.INTERNAL: HTTPStatus.INTERNAL_SERVER_ERROR,
    StatusCode.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    StatusCode.DATA_LOSS: HTTPStatus.INTERNAL_SERVER_ERROR,
    StatusCode.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}

_FORWARDED: Final = "grpc-metadata-"
_decoder = json.JSONDecoder()
_encoder = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


class BadJson(ValueError):
    """A request body is not a valid JSON encoding of its message type."""


def error_response(code: StatusCode, message: str) -> HttpResponse:
    return json_response({"error": message, "code": int(code), "message": message}, HTTP_STATUS[code])


def to_json(message: Message) -> dict[str, Any]:
    return json_format.MessageToDict(message, preserving_proto_field_name=True)


def parse_message(kind: type[Message], body: bytes) -> Message:
    """Parse a JSON body into a message. An empty body gives an empty message. Raises `BadJson`.

    As in etcd, anything after the first JSON value is ignored.
    """
    return next(parse_messages(kind, body), kind())


def parse_messages(kind: type[Message], body: bytes) -> Iterator[Message]:
    """Yield one message for each JSON value in ``body``. Raises `BadJson` at the first invalid one."""
    try:
        text = body.decode("utf-8").strip()
        while text:
            value, end = _decoder.raw_decode(text)
            yield _parse(kind, value)
            text = text[end:].lstrip()
    except json.JSONDecodeError as error:
        raise BadJson(f"the body is not JSON: {error.msg} at character {error.pos}") from error
    except (ValueError, RecursionError) as error:
        if isinstance(error, BadJson):
            raise
        raise BadJson(f"the body is not a valid {kind.DESCRIPTOR.name}: {error}"[:500]) from error


def _parse(kind: type[Message], value: object) -> Message:
    message = kind()
    try:
        _check(cast(Descriptor, kind.DESCRIPTOR), value)
        json_format.ParseDict(cast(dict[str, Any], value), message, ignore_unknown_fields=True)
    except BadJson:
        raise
    except (json_format.ParseError, DecodeError, ValueError, TypeError, AttributeError, RecursionError) as error:
        raise BadJson(f"the body is not a valid {kind.DESCRIPTOR.name}: {error}"[:500]) from error
    return message


def _check(described: Descriptor, value: object) -> None:
    """Reject what protobuf's parser would accept silently: malformed base64 and unknown enum names."""
    if not isinstance(value, dict):
        raise BadJson(f"{described.name} must be a JSON object")
    for name, item in value.items():
        field = described.fields_by_name.get(name) or described.fields_by_camelcase_name.get(name)
        if field is None or item is None:
            continue
        for one in item if isinstance(item, list) else (item,):
            if field.type == FieldDescriptor.TYPE_BYTES:
                _check_base64(field.name, one)
            elif field.type == FieldDescriptor.TYPE_MESSAGE:
                assert field.message_type is not None
                _check(field.message_type, one)
            elif field.type == FieldDescriptor.TYPE_ENUM and isinstance(one, str):
                assert field.enum_type is not None
                if one not in field.enum_type.values_by_name:
                    raise BadJson(f'unknown value "\\"{one}\\"" for enum {field.enum_type.full_name}')  # etcd's words


def _check_base64(field: str, value: object) -> None:
    if not isinstance(value, str):
        raise BadJson(f"{field}: bytes must be a base64 string")
    try:
        b64decode(value.replace("-", "+").replace("_", "/"), validate=True)
    except (binascii.Error, ValueError) as error:
        raise BadJson(f"{field}: illegal base64 data: {error}") from error


def encode_json(message: Message) -> bytes:
    """Encode a message as JSON incrementally, because the encoder's one-shot fast path would hold the GIL
    throughout.
    """
    return "".join(_encoder.iterencode(to_json(message))).encode()


def forwarded_metadata(request: HttpRequest) -> list[tuple[str, bytes | str]]:
    """Return the request headers that are forwarded to the gRPC method as metadata."""
    metadata: list[tuple[str, bytes | str]] = []
    for name, value in request.headers.items():
        if name.startswith(_FORWARDED) and not name.endswith("-bin"):
            metadata.append((name.removeprefix(_FORWARDED), value))
        elif name == "authorization":
            metadata.append((name, value))
    return metadata
