"""The listener for peer connections, in plaintext or with TLS, and its error messages."""

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import Callable
from typing import Protocol

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import ServerTls
from plasmacloud.base.tls_errors import describe_tls_error
from plasmacloud.rpc.peer.link import IncomingLink
from plasmacloud.rpc.peer.options import PeerOptions
from plasmacloud.rpc.peer.wire import PeerRefusal, RefusalCode, encode_refusal
from plasmacloud.rpc.segment_size import avoid_jumbo_frames
from plasmacloud.rpc.tls_listener import TlsListener, bind

_BACKLOG = 128
_SPEAK_TLS = encode_refusal(
    PeerRefusal(RefusalCode.CERTIFICATE, "this member requires TLS for peer connections (--tls)")
)


class Listener(Protocol):
    """A listener that accepts connections."""

    def close(self) -> None:
        """Stop accepting connections."""

    async def wait_closed(self) -> None:
        """Wait until the listener has closed."""


async def listen(
    link: Callable[[], IncomingLink],
    host: str,
    port: int,
    *,
    tls: ServerTls | None,
    options: PeerOptions,
    on_refused: Callable[[str, str], None],
) -> tuple[Listener, tuple[str, int]]:
    """Start accepting connections, and return the listener and its address. Raises OSError.

    ``on_refused(host:port, reason)`` is called when a TLS handshake fails.
    """
    if tls is not None:
        sockets = await bind(host, port, backlog=_BACKLOG)
        secured = TlsListener(
            sockets,
            tls,
            link,
            on_refused=on_refused,
            to_plaintext=lambda _: _SPEAK_TLS,
            handshake_s=options.handshake_timeout_s,
            max_handshakes=options.max_unauthenticated,
        )
        return secured, secured.address
    loop = asyncio.get_running_loop()
    server = await loop.create_server(link, host, port, reuse_address=True, backlog=_BACKLOG)
    avoid_jumbo_frames(server.sockets)
    name = server.sockets[0].getsockname()
    return server, (str(name[0]), int(name[1]))


def describe(error: OSError | UnicodeError) -> str:
    """Describe a connection failure in one line."""
    if isinstance(error, OSError) and not isinstance(error, (ssl.SSLError, socket.gaierror)) and error.errno:
        return os.strerror(error.errno)  # the same text on every event loop implementation
    return describe_tls_error(error)


def listen_refused(host: str, port: int, error: OSError) -> ConfigError:
    """Convert a failure to listen into a `ConfigError` with a hint for the operator."""
    address = Address(host, port)
    if error.errno == errno.EADDRINUSE:
        hint = "another process (an earlier instance of this member?) listens there; stop it or change --listen-peer"
        return ConfigError(f"peer address {address} is in use", hint=hint)
    not_here = error.errno == errno.EADDRNOTAVAIL or "could not bind on any address" in str(error)  # asyncio of 3.13
    if isinstance(error, socket.gaierror) or not_here:
        return ConfigError(
            f"peer address {address} does not belong to this machine",
            hint="--listen-peer takes an address of this host, or 0.0.0.0 or [::] for all of them",
        )
    return ConfigError(f"cannot listen on peer address {address}: {describe(error)}")
