"""Runs all checks of `plasma doctor`."""

from typing import TYPE_CHECKING

from plasmacloud.common.authorization.actor import UNRESTRICTED, Actor
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.doctor_checks import run_checks
from plasmacloud.operations.health.doctor_inputs import gather_inputs
from plasmacloud.operations.health.encryption import report_encryption
from plasmacloud.operations.health.hidden_vms import HiddenVms
from plasmacloud.operations.health.published import assess
from plasmacloud.operations.health.snapshot_watcher import follow

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client


async def examine(client: "Client", tls: "TlsFiles | None", actor: Actor = UNRESTRICTED) -> list[Advice]:
    """Return the current advice of `plasma status`, followed by upcoming problems. Raises `ClientError`."""
    async with follow(client) as follower:
        snapshot = follower.current()
    inputs = await gather_inputs(client, tls)
    findings = [*(await assess(snapshot)).advice, *run_checks(inputs), *report_encryption(inputs.machines)]
    return list(HiddenVms.of(snapshot.inventory, actor).redact_advice(findings))
