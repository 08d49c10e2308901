"""Asks a host whether it has guests, and whether its stop is still waiting for them."""

import asyncio
import contextlib
import os
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.cluster.supervisor.readiness import ANSWER_S

_MAX_REPLY_BYTES: Final = 1 << 24


class _Reply(msgspec.Struct):
    """What the supervisor reads of the keeper's protocol, which `vmc.host.protocol` defines."""

    say: str
    waits_for_slow_guests: bool = False
    guests: tuple[object, ...] = ()


async def waits_for_slow_guests(host_directory: Path) -> bool:
    """Return the keeper's answer. A keeper that does not answer is not waiting, and so gets no more time."""
    view = await _ask_keeper(host_directory)
    return view is not None and view.waits_for_slow_guests


async def has_no_guests(host_directory: Path) -> bool:
    """Return whether the keeper confirms that it has no guests."""
    view = await _ask_keeper(host_directory)
    return view is not None and not view.guests


async def _ask_keeper(host_directory: Path) -> _Reply | None:
    with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError), contextlib.ExitStack() as stack:
        directory = os.open(host_directory, os.O_PATH)  # The full path may be too long for a socket address.
        stack.callback(os.close, directory)
        async with asyncio.timeout(ANSWER_S):
            path = f"/proc/self/fd/{directory}/keeper.sock"
            reader, writer = await asyncio.open_unix_connection(path, limit=_MAX_REPLY_BYTES)
            stack.callback(writer.close)
            writer.write(b'{"order":"look","id":1}\n')
            async for line in reader:
                if (reply := msgspec.json.decode(line, type=_Reply)).say == "view":
                    return reply
    return None
