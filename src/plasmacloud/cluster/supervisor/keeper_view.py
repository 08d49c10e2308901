"""Asks a host's keeper which guests it has, and whether its stop is still waiting for them."""

import asyncio
import contextlib
import os
from pathlib import Path

import msgspec

from plasmacloud.cluster.supervisor.readiness import ANSWER_S
from plasmacloud.vmc.host import protocol


async def read_keeper_view(host_directory: Path) -> protocol.View | None:
    """Return the view that a keeper sends to each new client, or None if it sends none. Raises `OSError`.

    The caller sets the deadline.
    """
    directory = os.open(host_directory, os.O_PATH)  # The full path may be too long for a socket address.
    try:
        path = f"/proc/self/fd/{directory}/keeper.sock"
        reader, writer = await asyncio.open_unix_connection(path, limit=protocol.MAX_REPLY_BYTES)
    finally:
        os.close(directory)
    with contextlib.closing(writer), contextlib.suppress(ValueError, msgspec.MsgspecError):
        if isinstance(reply := protocol.decode_reply(await reader.readline()), protocol.View):
            return reply
    return None


async def ask_keeper(host_directory: Path, timeout_s: float) -> protocol.View | None:
    """Return a keeper's view, or None if it does not answer in time."""
    with contextlib.suppress(OSError):
        async with asyncio.timeout(timeout_s):
            return await read_keeper_view(host_directory)
    return None


async def waits_for_slow_guests(host_directory: Path) -> bool:
    """Return the keeper's answer. A keeper that does not answer is not waiting, and so gets no more time."""
    view = await ask_keeper(host_directory, ANSWER_S)
    return view is not None and view.stopping


async def has_no_guests(host_directory: Path) -> bool:
    """Return whether the keeper confirms that it has no guests."""
    view = await ask_keeper(host_directory, ANSWER_S)
    return view is not None and not view.guests
