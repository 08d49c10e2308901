"""Tells operators about a step that `invariants.judge` has refused.

The alert is a condition, so it reaches the status, the notifications and the metrics. Nobody renews its lease: it
outlives the process that raised it, and ends by itself unless the step is refused again.
"""

from typing import TYPE_CHECKING, Final, NoReturn

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.client.errors import ClientError
from plasmacloud.control.conditions import Condition, encode_report, report_key
from plasmacloud.vmc.model.invariants import Violation

if TYPE_CHECKING:
    from plasmacloud.client import Client

ALERT_S: Final = 3600
RETRY_REFUSED_S: Final = 1.0
"""How long a server waits before it chooses the next step for the same VM."""

log = get_logger("invariants")


class InvariantError(PlasmaError):
    """A request would violate an invariant. Nothing was changed."""

    exit_code = ExitCode.NOT_EXECUTED

    def __init__(self, violation: Violation) -> None:
        super().__init__(f"refused {violation}", hint=f"this is a bug; please report it with: {violation.change}")


async def raise_alert(client: "Client", violation: Violation) -> None:
    """Log a violation, and publish it unless its invariant already has an alert."""
    name = violation.invariant.value
    log.error("refused a step that violates an invariant", invariant=name, vm=violation.vm, change=violation.change)
    key, message = report_key("the cluster", name), f"has refused {violation}: this is a bug, so please report it"
    condition = Condition(kind="invariant", subject=violation.vm, message=message, command="plasma doctor --bundle")
    try:
        if (await client.get(key)).first is None:
            lease = await client.lease_grant(ALERT_S)
            await client.put(key, encode_report([condition]), lease=lease.id)
    except ClientError as error:
        log.warning("cannot publish the alert of an invariant", invariant=name, error=str(error))


async def refuse(client: "Client", violation: Violation) -> NoReturn:
    """Raise the alert, and fail the request or step with `InvariantError`."""
    await raise_alert(client, violation)
    raise InvariantError(violation)
