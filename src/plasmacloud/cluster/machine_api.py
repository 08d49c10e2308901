"""The machine API: health, the merged metrics of all roles, joining, and the steps of a cluster shutdown.

Health checks and the CA certificate are public, and joining needs a join token. Renewing a certificate and halting
roles need a machine's certificate. In a closed cluster, so does everything else, except that IAM users with a global
role may read it. The `member_routes` are for machines only.
"""

import asyncio
import contextlib
import functools
import time
from typing import Any, cast

import msgspec
from litestar import Request, Response, get, post, put
from litestar.handlers import BaseRouteHandler
from litestar.types import Scope

from plasmacloud.base import pki
from plasmacloud.base.address import is_loopback
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.metrics import CONTENT_TYPE
from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, OUTCOME_UNKNOWN, UNAUTHENTICATED, Problem
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.supervised import supervised
from plasmacloud.base.tasks import in_background
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster.acceptance.messages import FLUSH_ROUTE
from plasmacloud.cluster.conditions import MachineChecks
from plasmacloud.cluster.join.admission import JoinAnswer, JoinRequest, Refused
from plasmacloud.cluster.join.server import Busy, JoinService
from plasmacloud.cluster.machine_metrics import collect
from plasmacloud.cluster.member_routes import MEMBER_ROUTES, MEMBERS_ONLY, LazyAcceptance, calling_member
from plasmacloud.cluster.members import list_machines
from plasmacloud.cluster.registration import (
    Machine,
    keep_address,
    keep_certificate,
    keep_endpoints,
    keep_leader_off_witness,
    keep_link_peers,
    keep_registered,
    keep_release_level,
    keep_releasing_replicas,
    keep_roster,
    keep_store_members,
)
from plasmacloud.cluster.supervisor.halt import Halt, read_halt, write_halt
from plasmacloud.cluster.supervisor.machine_state import MachineState, read_state
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.application import make_application, name_of_handler
from plasmacloud.common.http_api.authentication import PEER_SCOPE_KEY, client_certificate, subject_of
from plasmacloud.common.http_api.cross_origin import Connection, refuse_web_pages
from plasmacloud.common.http_api.guard import OPEN, STALE
from plasmacloud.common.http_api.problems import answer_refusals, answer_store_problem
from plasmacloud.common.http_api.request_ids import IdentifiedRequests
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.identity.access_tokens import TokenRefused
from plasmacloud.identity.certificate_callers import NotAllowed, admit_monitor
from plasmacloud.identity.verifier import Stale, Verifier, open_verifier_at_once

_MAX_BODY_BYTES = 64 * 1024
_JOBS = {
    "registering the machine": keep_registered,
    "following the store's endpoints": keep_endpoints,
    "recording the machine's address": keep_address,
    "keeping the store's leader off the witness": keep_leader_off_witness,
    "publishing the working links": keep_link_peers,
    "raising the release level": keep_release_level,
    "assigning the store's members": keep_store_members,
    "copying the list of machines": keep_roster,
    "ending the hold on replicas": keep_releasing_replicas,
    "renewing the certificate": keep_certificate,
}

log = get_logger("cluster")


class AuthorityKey(msgspec.Struct, frozen=True):
    pem: str


@get("/livez", summary="Liveness of the process", media_type="text/plain", sync_to_thread=False, opt=OPEN)
def livez() -> str:
    """Return 200 as long as the server answers requests."""
    return "ok\n"


@get("/readyz", summary="Readiness of all roles", media_type="text/plain", sync_to_thread=False, opt=OPEN)
def readyz(machine: Machine) -> Response[str]:
    """Return 200, or 503 with the problem of each role that is not ready."""
    state = read_state(machine.run_dir)
    problems = ["`plasma server` is not running"] if state is None else state.problems
    return Response("\n".join(problems or ["ok"]) + "\n", status_code=503 if problems else 200, media_type="text/plain")


@get("/metrics", summary="Prometheus metrics of all roles", media_type="text/plain")
async def get_metrics(machine: Machine) -> Response[bytes]:
    """Return the metrics of all roles, each sample labelled with its role."""
    return Response(await collect(_state(machine), machine.tls), media_type=CONTENT_TYPE)


@get(
    "/v1/authority",
    summary="Get the CA certificate",
    media_type="application/x-pem-file",
    sync_to_thread=False,
    opt=OPEN,
)
def get_authority(machine: Machine) -> bytes:
    """Return the cluster's CA certificate. A joining machine verifies it against the fingerprint in its token."""
    if machine.pki is None:
        raise Problem(NOT_FOUND, "this cluster has no certificates")
    return (machine.pki / "ca.crt").read_bytes()


@post("/v1/join", summary="Join the cluster", status_code=200, opt=OPEN)
async def join(data: JoinRequest, gate: JoinService, machine: Machine) -> JoinAnswer:
    """Admit a machine. The request is idempotent for the same machine."""
    _require_authority(machine)
    return await gate.admit(data, time.time())


@post("/v1/certificate", summary="Renew a machine's certificate", media_type="application/x-pem-file")
async def renew(request: Request[Any, Any, Any], gate: JoinService, machine: Machine) -> bytes:
    """Sign the PEM signing request in the body. The caller authenticates with its current certificate."""
    _require_authority(machine)
    return await gate.renew(await request.body(), _caller(request), client_certificate(request.scope))


@put("/v1/authority/key", summary="Store the CA key", status_code=204)
async def put_authority_key(request: Request[Any, Any, Any], data: AuthorityKey, machine: Machine) -> None:
    """Receive the CA key from `plasma cluster store add`. Any other key is refused."""
    _caller(request)
    assert machine.pki is not None
    await asyncio.to_thread(pki.install_authority_key, machine.pki, data.pem.encode())


@get("/v1/roles", summary="Get the state of all roles", sync_to_thread=False)
def get_roles(machine: Machine) -> MachineState:
    """Return the supervisor's state."""
    return _state(machine)


@put("/v1/halt", summary="Stop or resume roles", status_code=204)
async def put_halt(request: Request[Any, Any, Any], data: Halt, machine: Machine, client: Client) -> None:
    """Make the supervisor go to a stage of a cluster shutdown. With TLS, the caller must be one of the machines."""
    if machine.pki is not None:
        caller = _caller(request)
        known = caller in read_halt(machine.run_dir, 0).machines  # the store may already be stopped
        if not known and caller not in [each.name for each in await list_machines(client)]:
            raise Problem(UNAUTHENTICATED, f"{caller} is not a machine of the cluster", hint="run the command on one")
    await asyncio.to_thread(write_halt, machine.run_dir, data, _state(machine).supervisor)


def _require_authority(machine: Machine) -> None:
    if not machine.admits:
        raise Problem(NOT_FOUND, f"{machine.name} does not have the CA key")


def _state(machine: Machine) -> MachineState:
    state = read_state(machine.run_dir)
    if state is None:
        raise Problem(NOT_FOUND, "`plasma server` is not running")
    return state


def _caller(request: Request[Any, Any, Any]) -> str:
    extensions = cast("dict[str, Any]", request.scope.get("extensions") or {})
    name = subject_of(extensions.get(PEER_SCOPE_KEY))
    if not name:
        raise Problem(
            UNAUTHENTICATED, "no client certificate was presented", hint="connect with the machine's certificate"
        )
    return name


def _admit(connection: Connection, handler: BaseRouteHandler, machine: Machine, verifier: Verifier | None) -> None:
    """Apply the rules of a closed cluster. Raises `Problem`."""
    if MEMBERS_ONLY.items() <= handler.opt.items():
        calling_member(connection.scope, machine)
    if machine.tls is None or OPEN.items() <= handler.opt.items():
        return
    reads = connection.scope.get("method") in ("GET", "HEAD")
    roster, certificate = machine.tls.roster, client_certificate(connection.scope)
    if not reads and not roster.admits(certificate):
        raise Problem(UNAUTHENTICATED, "the caller is not a machine of the cluster", hint="run the command on one")
    try:
        admit_monitor(roster, verifier, connection.headers.get("authorization", ""), certificate)
    except TokenRefused as refused:
        kind = FORBIDDEN if isinstance(refused, NotAllowed) else UNAUTHENTICATED
        raise Problem(kind, str(refused), hint=refused.hint or "") from None
    except Stale as stale:
        raise Problem(STALE, str(stale)) from None


def make_app(
    client: Client, machine: Machine, access: Access, *, insecure: bool, verifier: Verifier | None = None
) -> IdentifiedRequests:
    """Build the machine API application. See `JoinService` for ``insecure``."""

    async def guard(connection: Connection, handler: BaseRouteHandler) -> None:  # async: it reads the store mirror
        refuse_web_pages(connection, only_here=only_here)
        _admit(connection, handler, machine, verifier)

    gate = () if machine.pki is None else (join, renew, put_authority_key)
    only_here = is_loopback(access.listen.host)
    app = make_application(
        title="PlasmaCloud machine",
        description="Health and metrics of a machine, and joining its cluster.",
        routes=[livez, readyz, get_metrics, get_authority, get_roles, put_halt, *MEMBER_ROUTES, *gate],
        values={
            "machine": machine,
            "client": client,
            "acceptance": LazyAcceptance(client, machine),
            **({"gate": JoinService(client, machine.pki, insecure=insecure)} if machine.pki else {}),
        },
        max_body_bytes=_MAX_BODY_BYTES,
        guards=[guard],
        refusals={
            Refused: answer_refusals({Refused: CONFLICT}),
            Busy: answer_refusals({Busy: OUTCOME_UNKNOWN}),
            ConfigError: answer_refusals({}),
            ClientError: answer_store_problem,
        },
        operation_id=name_of_handler,
    )

    def answered(method: str, scope: Scope, status: int, took_s: float) -> None:
        if (method != "GET" and scope["path"] != FLUSH_ROUTE) or status >= 500:
            log.info("request", method=method, path=scope["path"], status=status, took_ms=round(took_s * 1e3, 1))

    return IdentifiedRequests(app, answered)


async def serve(client: Client, machine: Machine, access: Access, *, insecure: bool) -> None:
    """Serve the machine API and keep the machine registered until a stop signal. Raises `ConfigError`."""
    async with contextlib.AsyncExitStack() as stack:
        listener = stack.enter_context(bind(access.listen))
        if machine.links is not None:
            stack.enter_context(machine.links.running())
        verifier = await stack.enter_async_context(open_verifier_at_once(client)) if machine.pki else None
        http = HttpServer(make_app(client, machine, access, insecure=insecure, verifier=verifier), access.tls)
        stop_on_signals(http.stop, log=log)
        log.info("serving", url=machine.url)
        jobs = (supervised(what, functools.partial(job, client, machine)) for what, job in _JOBS.items())
        async with in_background(*jobs, MachineChecks(client, machine).run()):
            await asyncio.ensure_future(http.serve(sockets=[listener]))
    log.info("stopped")
