"""Tells within a fraction of a second whether a machine is on the network, however busy its programs are."""

import asyncio
from typing import Final

from plasmacloud.base.address import Address
from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.tasks import cancel_all

_WAITS_S: Final = (0.15, 0.15, 0.1)
"""Each wait begins another attempt, since TCP repeats a lost SYN only after a second. Each also yields to the event
loop, so that a stall of this process is not taken for silence."""


async def is_reachable(address: Address) -> bool:
    """Return whether the machine's kernel accepts or refuses a TCP connection."""
    attempts: list[asyncio.Task[bool]] = []
    try:
        for wait_s in _WAITS_S:
            attempts.append(asyncio.create_task(_answers(address)))
            pending = [each for each in attempts if not each.done()]
            await asyncio.wait(pending, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            if any(each.done() and each.result() for each in attempts):
                return True
        if pending := [each for each in attempts if not each.done()]:
            await asyncio.wait(pending, timeout=failure_timeout_s(0.05), return_when=asyncio.FIRST_COMPLETED)
        return any(each.done() and each.result() for each in attempts)
    finally:
        await cancel_all(*attempts)


async def _answers(address: Address) -> bool:
    try:
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *address)
    except (OSError, UnicodeError) as error:
        return isinstance(error, ConnectionRefusedError)
    transport.close()
    return True
