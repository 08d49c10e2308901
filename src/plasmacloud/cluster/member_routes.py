"""The routes of the machine API for `plasma status`, `plasma doctor` and `plasma lab accept`.

They admit only the key of a current machine in a closed cluster. That key can already halt every machine and read all
data, so no credential gains power from these routes. Tokens and personal certificates are refused, whatever their role.
An open cluster cannot tell a machine's certificate from a person's, so it refuses every caller.
"""

import asyncio
import contextlib
import functools
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from litestar import Request, delete, get, post, put
from litestar.types import Scope
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.problems import FORBIDDEN, Problem
from plasmacloud.client import Client
from plasmacloud.cluster.acceptance.messages import (
    FLUSH_ROUTE,
    ROUTES,
    AcceptanceStatus,
    FaultRequest,
    FlushWrite,
    MachineSpeed,
)
from plasmacloud.cluster.checks import self_report
from plasmacloud.cluster.registration import Machine
from plasmacloud.common.http_api.authentication import client_certificate

if TYPE_CHECKING:
    from plasmacloud.cluster.acceptance.service import AcceptanceService

MEMBERS_ONLY: Final = {"members_only": True}
_PAYLOAD_BYTES: Final = 8 << 20


def calling_member(scope: Scope, machine: Machine) -> str:
    """Return the name of the machine that has sent a request. Raises `Problem` for any other caller."""
    if machine.tls is None or not machine.tls.roster.closed:
        raise Problem(FORBIDDEN, "this request needs a closed cluster", hint="run `plasma cluster close`")
    if not (name := machine.tls.roster.machine_of(client_certificate(scope))):
        raise Problem(FORBIDDEN, "the caller is not a machine of the cluster", hint="run the command on one, as root")
    return name


class LazyAcceptance:
    """Loads the `AcceptanceService` on first use, because most servers never need it."""

    def __init__(self, client: Client, machine: Machine) -> None:
        self._client, self._machine = client, machine

    @functools.cached_property
    def _service(self) -> "AcceptanceService":
        from plasmacloud.cluster.acceptance.service import AcceptanceService

        return AcceptanceService(self._client, self._machine)

    @contextlib.contextmanager
    def use(self) -> Iterator["AcceptanceService"]:
        """Yield the service, and pass the reason for any failure on to the caller."""
        try:
            yield self._service
        except Problem:
            raise
        except (OSError, PlasmaError) as error:
            raise ConfigError(str(error) or "the operation timed out") from error


@get(self_report.ROUTE, summary="Get what the machine sees of itself", opt=MEMBERS_ONLY)
async def get_self_report(machine: Machine) -> self_report.SelfReport:
    """Return the machine's problems, the findings of its link probes and its number of guests, without the store."""
    report = await self_report.report_on_self(machine.name, machine.run_dir, machine.tls)
    conditions = (*report.conditions, *machine.drive_conditions)
    return replace(report, conditions=conditions, links=machine.links.report() if machine.links else None)


@get("/v1/diagnostics", summary="Get logs and state without secrets", opt=MEMBERS_ONLY)
async def get_diagnostics(machine: Machine) -> dict[str, str]:
    """Return this machine's part of a support bundle, by file name."""
    from plasmacloud.cluster.diagnostics import collect_diagnostics

    return await asyncio.to_thread(collect_diagnostics, machine.run_dir)


@get(ROUTES, summary="Get the state of the latest fault", opt=MEMBERS_ONLY)
async def get_acceptance_status(acceptance: LazyAcceptance) -> AcceptanceStatus:
    """Return the machine's boot ID, its readiness, and the proof of its latest fault."""
    with acceptance.use() as service:
        return service.status()


@post(f"{ROUTES}/fault", summary="Begin a timed fault", status_code=204, opt=MEMBERS_ONLY)
async def start_fault(
    request: Request[Any, Any, Any], data: FaultRequest, machine: Machine, acceptance: LazyAcceptance
) -> None:
    """Kill, freeze or partition this machine for a limited time."""
    with acceptance.use() as service:
        await service.start_fault(data, calling_member(request.scope, machine))


@post(f"{ROUTES}/speed", summary="Measure the drives and the link", status_code=200, opt=MEMBERS_ONLY)
async def measure_speed(acceptance: LazyAcceptance) -> MachineSpeed:
    """Load each drive and the cluster link for a few seconds."""
    with acceptance.use() as service:
        return await service.measure()


@get(f"{ROUTES}/payload", summary="Get test data", media_type="application/octet-stream", opt=MEMBERS_ONLY)
async def get_payload() -> bytes:
    """Return zeros, with which another machine measures its link."""
    return bytes(_PAYLOAD_BYTES)


@put(FLUSH_ROUTE, summary="Write and flush a block on every drive", opt=MEMBERS_ONLY)
async def write_flush_probe(data: FlushWrite, acceptance: LazyAcceptance) -> list[str]:
    """Return the directories in which the block has been flushed."""
    with acceptance.use() as service:
        return await asyncio.to_thread(service.write_block, data)


@get(FLUSH_ROUTE, summary="Read the flushed blocks back", opt=MEMBERS_ONLY)
async def read_flush_probe(probe: str, acceptance: LazyAcceptance) -> dict[str, list[int]]:
    """Return the numbers of the intact blocks in each directory."""
    with acceptance.use() as service:
        return await asyncio.to_thread(service.flush_probe.read, probe)


@delete(FLUSH_ROUTE, summary="Delete the flushed blocks", opt=MEMBERS_ONLY)
async def remove_flush_probe(acceptance: LazyAcceptance) -> None:
    """End the flush probe, if there is one."""
    with acceptance.use() as service:
        await asyncio.to_thread(service.flush_probe.remove)


MEMBER_ROUTES: Final = (
    get_self_report,
    get_diagnostics,
    get_acceptance_status,
    start_fault,
    measure_speed,
    get_payload,
    write_flush_probe,
    read_flush_probe,
    remove_flush_probe,
)
