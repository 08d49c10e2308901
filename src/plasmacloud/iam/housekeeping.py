"""Background work of an identity server: the heartbeat, key rotation and audit log expiry."""

import time
from typing import Final

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client
from plasmacloud.common.audit.deferred import log_expired
from plasmacloud.common.audit.store import adopt_intent, forget
from plasmacloud.control.duties import repeat
from plasmacloud.iam.changes import change
from plasmacloud.iam.signing import rotate
from plasmacloud.identity import records
from plasmacloud.identity.records import Served
from plasmacloud.identity.verifier import Verifier

EVERY_S: Final = 10.0
AUDIT_DAYS: Final = 90
_DAY_S: Final = 24 * 3600.0
_INTENTS_PER_ROUND: Final = 50

log = get_logger("iam")


async def run_housekeeping(client: Client, verifier: Verifier, audit_days: int = AUDIT_DAYS) -> None:
    """Run the periodic tasks until cancelled. Failed work is retried in the next round."""

    async def step() -> None:
        await _once(client, verifier, time.time())
        await forget(client, time.time(), audit_days * _DAY_S)
        await log_expired(client)
        for _ in range(_INTENTS_PER_ROUND):
            if not await adopt_intent(client, time.time()):
                break

    await repeat("IAM housekeeping", step, EVERY_S)


async def _once(client: Client, verifier: Verifier, now_s: float) -> None:
    directory = verifier.directory
    if not directory.issuer:
        return  # `plasma iam init` comes first
    if rotate(directory.keys, now_s):
        await change(client, "plasma iam serve", "rotate keys", lambda now: rotate(now.keys, now_s))
    if is_due(directory.served_s, now_s):
        await client.put(records.SERVED, msgspec.json.encode(Served(at_s=now_s)))


def is_due(served_s: float, now_s: float) -> bool:
    """Return whether to write a heartbeat, which is unnecessary if another server has just done so.

    A heartbeat in the future came from a wrong clock. It is overwritten, because it would hide an outage until that
    time.
    """
    return abs(now_s - served_s) > EVERY_S / 2
