"""The identity server's main loop, and the initialisation of IAM."""

import asyncio
import secrets
import time
from contextlib import closing

from plasmacloud.base.logging import get_logger
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.client import Client
from plasmacloud.common.audit.writer import open_audit
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.discovery import IDENTITY, announced
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.control.cluster_level import check_release_if_reachable
from plasmacloud.iam import plans
from plasmacloud.iam.api.app import make_app
from plasmacloud.iam.changes import change, read_now
from plasmacloud.iam.housekeeping import AUDIT_DAYS, run_housekeeping
from plasmacloud.iam.password_strength import generate_password
from plasmacloud.iam.passwords import Passwords
from plasmacloud.iam.signing import rotate
from plasmacloud.identity import records
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import Realm
from plasmacloud.identity.verifier import open_verifier

log = get_logger("iam")


async def serve(client: Client, access: Access, *, audit_days: int = AUDIT_DAYS) -> None:
    """Serve the IAM API until a stop signal, then give requests in progress two seconds to finish.

    ``audit_days`` is the audit log retention. Raises `ConfigError` and `ClientError`.
    """
    await check_release_if_reachable(client)
    passwords = Passwords()
    with bind(access.listen) as listener:
        async with (
            open_verifier(client) as verifier,
            open_audit(client, "iam") as audit,
            announced(client, IDENTITY, access.url),
        ):
            http = HttpServer(make_app(client, verifier, passwords, access, audit), access.tls)
            stop_on_signals(http.stop, log=log)
            upkeep = asyncio.ensure_future(run_housekeeping(client, verifier, audit_days))
            log.info("serving", url=access.listen.url_with("https" if access.tls else "http"))
            try:
                await asyncio.ensure_future(http.serve(sockets=[listener]))
            finally:
                upkeep.cancel()
                await asyncio.wait([upkeep])
                passwords.close()
    log.info("stopped")


async def ensure_administrator(client: Client, name: str) -> str | None:
    """Create the first administrator and return a generated password, or return None if an administrator exists."""
    if (await read_now(client)).administrators():
        return None
    password = generate_password()
    await initialize(client, name, password, again=False)
    return password


async def initialize(client: Client, name: str, password: str, *, again: bool) -> None:
    """Create the first administrator, and the realm, default project and signing keys if they are missing.

    With ``again``, proceed even if an administrator exists; anyone with write access to the store could do that anyway.
    Raises `IamError`.
    """
    with closing(Passwords()) as passwords:
        hashed = await passwords.hash_new(password, name)
    now_s = time.time()

    def plan(directory: Directory) -> plans.Plan:
        there = [each for each in directory.administrators() if each != "plasma-up"]  # It has only sign-in links.
        if there and not again:
            raise plans.IamError(f"an administrator already exists: {there[0]}", hint="use --again to add another")
        planned = plans.make_administrator(directory, name, hashed, now_s)
        if not directory.issuer:
            planned[records.REALM] = Realm(issuer=f"urn:plasma:iam:{secrets.token_hex(8)}")
        if not directory.projects:
            planned |= plans.put_project(directory, records.DEFAULT_PROJECT, "resources in no other project")
        return planned | rotate(directory.keys, now_s)

    await change(client, "plasma iam init", f"make {name} an administrator", plan)
