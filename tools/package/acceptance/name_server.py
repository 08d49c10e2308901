"""The operator's name server, outside the cloud. It knows a single name."""

import contextlib
import socket
import struct
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from tools.package.acceptance.machines import REMOTE_SERVER

OUTSIDE_NAME = "server.example.org"
_ENCODED_NAME = b"".join(bytes([len(label)]) + label.encode() for label in OUTSIDE_NAME.split("."))
_HEADER = 12
_RESPONSE, _NXDOMAIN = 0x8180, 3
_TYPE_A_CLASS_IN = struct.pack("!HH", 1, 1)
_NAME_OF_QUESTION = b"\xc0\x0c"


@contextlib.contextmanager
def name_server() -> Iterator[None]:
    """Answer queries on UDP port 53 of `REMOTE_SERVER`, which exists only in the test's network namespace."""
    stop = threading.Event()
    with socket.socket(type=socket.SOCK_DGRAM) as server, ThreadPoolExecutor(1) as threads:
        server.bind((REMOTE_SERVER, 53))
        server.settimeout(0.5)

        def serve() -> None:
            while not stop.is_set():
                with contextlib.suppress(TimeoutError):
                    query, client = server.recvfrom(512)
                    server.sendto(_response(query), client)

        serving = threads.submit(serve)
        try:
            yield
        finally:
            stop.set()
            serving.result()


def _response(query: bytes) -> bytes:
    """Return the response to a query with one question (RFC 1035, section 4.1)."""
    name, _, rest = query[_HEADER:].partition(b"\0")
    known, kind = name == _ENCODED_NAME, rest[:4]
    record = b""
    if known and kind == _TYPE_A_CLASS_IN:
        record = _NAME_OF_QUESTION + kind + struct.pack("!IH", 60, 4) + socket.inet_aton(REMOTE_SERVER)
    header = query[:2] + struct.pack("!5H", _RESPONSE if known else _RESPONSE | _NXDOMAIN, 1, bool(record), 0, 0)
    return header + name + b"\0" + kind + record
