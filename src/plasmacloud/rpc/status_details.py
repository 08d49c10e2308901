"""gRPC status details, carried in the ``grpc-status-details-bin`` trailer.

This is the richer error model of https://grpc.io/docs/guides/error/: a ``google.rpc.Status`` with embedded messages.
"""

from collections.abc import Sequence
from typing import Final, TypeVar

from google.protobuf.message import DecodeError, Message

from plasmacloud.rpc.proto import status_pb2
from plasmacloud.rpc.status import RpcError, StatusCode

M = TypeVar("M", bound=Message)

DETAILS_KEY: Final = "grpc-status-details-bin"


def detailed_error(code: StatusCode, message: str, details: Sequence[Message]) -> RpcError:
    """Build an error with status details, for a handler to raise."""
    status = status_pb2.Status(code=int(code), message=message)
    for detail in details:
        status.details.add().Pack(detail)
    return RpcError(code, message, metadata=[(DETAILS_KEY, status.SerializeToString())])


def find_detail(error: RpcError, kind: type[M]) -> M | None:
    """Return the error's first detail of type ``kind``, or None if there is no readable one.

    As the specification requires, details are ignored if their status code contradicts the trailers.
    """
    for key, value in error.metadata:
        if key != DETAILS_KEY or not isinstance(value, bytes):
            continue
        try:
            status = status_pb2.Status.FromString(value)
            if status.code != int(error.code):
                continue
            for packed in status.details:
                detail = kind()
                if packed.Unpack(detail):
                    return detail
        except DecodeError:
            continue
    return None
