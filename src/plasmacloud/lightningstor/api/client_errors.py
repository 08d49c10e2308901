"""What goes wrong while a body is read, as S3's errors."""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

from aiohttp.http import HttpProcessingError

from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.body import IDLE_S

T = TypeVar("T")


async def from_client(reading: Awaitable[T]) -> T:
    """Of the body itself, or of a form in it."""
    try:
        return await reading
    except TimeoutError:
        raise S3Error("RequestTimeout", f"nothing has come for {IDLE_S:.0f} s") from None
    except (EOFError, ValueError, RuntimeError, HttpProcessingError):
        raise broken_body() from None


async def from_stranger(reading: Awaitable[T]) -> T:
    """What comes before its sender is known has one deadline for all of it."""
    return await from_client(asyncio.wait_for(reading, IDLE_S))


def broken_body() -> S3Error:
    """For every kind of framing."""
    return S3Error("IncompleteBody", "the body ends too early, or is not framed as it says")
