"""The client's side of the NBD handshake. Its generators yield the bytes to send and the number of bytes to read."""

from collections.abc import Awaitable, Callable, Generator
from typing import TypeVar, cast

from plasmacloud.vmc.storage.shared.nbd import wire

T = TypeVar("T")
Exchange = Generator[bytes | int, bytes, T]


def greet(export: str, *, tls: bool) -> Exchange[None]:
    """Enter the option phase. With ``tls``, the caller then starts TLS with the process that has ``export``."""
    yield wire.GREETING.size
    yield wire.FIXED_NEWSTYLE.to_bytes(4)
    if tls:
        yield _option(wire.OPT_ROUTE, export.encode()) + _option(wire.OPT_STARTTLS, b"")
        yield from _replies()
        if wire.REP_ACK not in (yield from _replies()):
            raise ConnectionError("the NBD server does not support TLS")


def open_export(name: str, error: type[OSError] = ConnectionError) -> Exchange[int]:
    """Enter the transmission phase, and return the export's size."""
    yield _option(wire.OPT_GO, len(name.encode()).to_bytes(4) + name.encode() + bytes(2))
    replies = yield from _replies()
    if not replies.keys() >= {wire.REP_ACK, wire.REP_INFO}:
        raise error(f"the server has not opened the export {name}")
    return int.from_bytes(replies[wire.REP_INFO][2:10])


def ask(option: int, data: bytes) -> Exchange[bytes]:
    """Return the reply to a private option."""
    yield _option(option, data)
    if (reply := (yield from _replies()).get(option)) is None:
        raise ConnectionError("the server does not support the request")
    return reply


def run(exchange: Exchange[T], read: Callable[[int], bytes], send: Callable[[bytes], object]) -> T:
    try:
        step = next(exchange)
        while True:
            if isinstance(step, int):
                step = exchange.send(read(step))
            else:
                send(step)
                step = next(exchange)
    except StopIteration as end:
        return cast(T, end.value)


async def run_async(
    exchange: Exchange[T], read: Callable[[int], Awaitable[bytes]], send: Callable[[bytes], object]
) -> T:
    try:
        step = next(exchange)
        while True:
            if isinstance(step, int):
                step = exchange.send(await read(step))
            else:
                send(step)
                step = next(exchange)
    except StopIteration as end:
        return cast(T, end.value)


def _option(option: int, data: bytes) -> bytes:
    return wire.OPTION.pack(wire.OPTION_MAGIC, option, len(data)) + data


def _replies() -> Exchange[dict[int, bytes]]:
    """Read the replies to one option, by type. Of the items of information, only `wire.INFO_EXPORT` is kept."""
    replies, kind = {}, wire.REP_INFO
    while kind == wire.REP_INFO:
        _, _, kind, length = wire.OPTION_REPLY.unpack((yield wire.OPTION_REPLY.size))
        if length > wire.MAX_PAYLOAD_BYTES:
            raise ConnectionError("the server's reply is too long")
        data = yield length
        if kind != wire.REP_INFO or int.from_bytes(data[:2]) == wire.INFO_EXPORT:
            replies[kind] = data
    return replies
