"""Writes the audit log entries of acceptance tests."""

import asyncio
import time
from typing import Final

from plasmacloud.client import Client, Unavailable
from plasmacloud.common.audit.entries import AuditOutcome, Event
from plasmacloud.common.audit.store import append

_WRITE_S: Final = 20.0


async def audit(client: Client, machine: str, action: str, details: str) -> None:
    """Record what root on ``machine`` is about to do. After `Unavailable`, the action must not be taken."""
    event = Event(
        at_s=time.time(),
        service="cluster",
        who=f"machine:{machine}",
        what=f"acceptance.{action}",
        outcome=AuditOutcome.DONE,
        details=details,
    )
    try:
        await asyncio.wait_for(append(client, [event]), _WRITE_S)
    except TimeoutError:
        raise Unavailable("the audit log cannot be written", hint="see `plasma status`") from None
