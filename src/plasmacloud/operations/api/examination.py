"""Runs all checks of `plasma doctor`."""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from plasmacloud.cluster.checks.survey import survey_machines
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.diagnosis import diagnose, needs_survey
from plasmacloud.operations.health.doctor_checks import run_checks
from plasmacloud.operations.health.doctor_inputs import gather_inputs
from plasmacloud.operations.health.encryption import report_encryption
from plasmacloud.operations.health.hidden_names import HiddenNames, Subjects
from plasmacloud.operations.health.overview import Overview
from plasmacloud.operations.health.published import assess, read_published
from plasmacloud.operations.health.snapshot_watcher import follow
from plasmacloud.vmc.model.assessment import FEW_VMS
from plasmacloud.vmc.service.store_health import read_store_health

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client


async def ask_machines(client: "Client", tls: "TlsFiles | None", overview: Overview) -> Overview:
    """Return the overview with what the machines see, if the store suspects one of them or has no quorum."""
    return diagnose(overview, await survey_machines(client, tls)) if needs_survey(overview) else overview


async def examine(client: "Client", tls: "TlsFiles | None", actor: Actor = UNRESTRICTED) -> list[Advice]:
    """Return the current advice of `plasma status`, followed by upcoming problems. Raises `ClientError`."""
    inputs = await gather_inputs(client, tls)
    overview, subjects = await _assessment(client, len(inputs.inventory.vms))
    overview = await ask_machines(client, tls, overview)
    absent = tuple(set(inputs.silent) - {cause.machine for cause in overview.causes})
    findings = [*overview.advice, *run_checks(replace(inputs, silent=absent)), *report_encryption(inputs.machines)]
    return list(HiddenNames.of(subjects, actor).redact_advice(findings))


async def _assessment(client: "Client", vms: int) -> tuple[Overview, Subjects]:
    """Return the overview, and all that it can name. A large cluster's assessor has usually done this work."""
    if vms > FEW_VMS and (published := await read_published(client, await read_store_health(client))):
        return published.overview, published.subjects
    async with follow(client) as follower:
        snapshot = follower.current()
    return await assess(snapshot), Subjects.of(snapshot)
