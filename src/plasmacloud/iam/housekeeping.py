"""What every identity server does unasked: say that there is one, renew keys, remove old entries of the audit log."""

import asyncio
import time
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.common.audit.store import forget
from plasmacloud.common.authorization import records
from plasmacloud.common.authorization.records import Served
from plasmacloud.common.authorization.verifier import Verifier
from plasmacloud.iam.changes import change
from plasmacloud.iam.signing import rotate

EVERY_S: Final = 10.0
AUDIT_DAYS: Final = 90
_DAY_S: Final = 24 * 3600.0

log = get_logger("iam")


async def keep_up(client: Client, verifier: Verifier, audit_days: int = AUDIT_DAYS) -> None:
    """For ever. What fails is done the next time."""
    problem = ""
    while True:
        try:
            await _once(client, verifier, time.time())
            await forget(client, time.time(), audit_days * _DAY_S)
            problem = ""
        except PlasmaError as error:
            if str(error) != problem:
                problem = str(error)
                log.warning("the identity service cannot write", problem=problem)
        await asyncio.sleep(EVERY_S)


async def _once(client: Client, verifier: Verifier, now_s: float) -> None:
    directory = verifier.directory
    if not directory.issuer:
        return  # `plasma iam init` comes first
    if rotate(directory.keys, now_s):
        await change(client, "plasma iam serve", "rotate keys", lambda now: rotate(now.keys, now_s))
    if is_due(directory.served_s, now_s):
        await client.put(records.SERVED, msgspec.json.encode(Served(at_s=now_s)))


def is_due(served_s: float, now_s: float) -> bool:
    """Whether to say that there is an identity service: not if another server has just done so. A time to come is of a
    clock that was wrong, and would hide for as long that nobody is there any more."""
    return abs(now_s - served_s) > EVERY_S / 2
