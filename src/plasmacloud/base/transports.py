"""Closing of asyncio transports that may use TLS."""

import asyncio


def close_once(transport: asyncio.BaseTransport) -> None:
    """Close a transport unless it is already closing.

    A second ``close`` detaches asyncio's TLS transport from its connection. If the peer then never completes the
    shutdown, ``abort`` can no longer end it, and raises `AttributeError` in some versions of Python.
    """
    if not transport.is_closing():
        transport.close()
