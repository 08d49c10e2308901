"""Translates failures while reading a request body into S3 errors."""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

from aiohttp.http import HttpProcessingError

from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.body import IDLE_S

T = TypeVar("T")


async def from_client(reading: Awaitable[T]) -> T:
    """Await a read of the body, turning timeouts and framing errors into `S3Error`."""
    try:
        return await reading
    except TimeoutError:
        raise S3Error("RequestTimeout", f"no data received for {IDLE_S:.0f} s") from None
    except (EOFError, ValueError, RuntimeError, HttpProcessingError):
        raise broken_body() from None


async def from_unauthenticated(reading: Awaitable[T]) -> T:
    """Await a read from a client that is not yet authenticated, with one deadline for all of it."""
    return await from_client(asyncio.wait_for(reading, IDLE_S))


def broken_body() -> S3Error:
    """Return the error for a truncated or malformed body."""
    return S3Error("IncompleteBody", "the body is truncated or incorrectly framed")
