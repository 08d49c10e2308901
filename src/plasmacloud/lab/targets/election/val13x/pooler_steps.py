"""The steps that start an election server behind a transaction-mode pooler, which the server must refuse."""

import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Any

from plasmacloud.base.process import ProcessError, free_ports
from plasmacloud.base.waiting import wait_until
from plasmacloud.lab.engine.recorder import LOGS
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.election.pgbouncer import find_pgbouncer, pgbouncer
from plasmacloud.lab.targets.election.pooler import SharingPooler, shares_sessions
from plasmacloud.lab.targets.election.servers import ElectionServer
from plasmacloud.lab.targets.election.val13x import names
from plasmacloud.lab.targets.election.val13x.observations import PoolerAttempt
from plasmacloud.lab.targets.election.val13x.rig import Val13xRig
from plasmacloud.postgres import PostgresError, PostgresServer
from plasmacloud.postgres.sessions import open_session

ROLE = "val13x_pooled"
POOLED = "cp-val13x-pooled"
_END_S = 20.0


async def pooler_refused(rig: Val13xRig) -> None:
    """Start an election server behind the lab's own pooler, and behind PgBouncer if it is installed."""
    await let_in_without_password(rig.postgres)
    async with SharingPooler(rig.postgres.port) as pooler:
        await _try(rig, "the lab's own pooler", f"postgres://{ROLE}@127.0.0.1:{pooler.port}/{ROLE}")
    program = find_pgbouncer()
    if program is None:
        rig.note("pgbouncer is not installed; only the lab's own pooler was tested")
        return
    log = rig.directory / LOGS / "pgbouncer.log"
    async with pgbouncer(program, rig.postgres, ROLE, rig.postgres.data_dir.parent, log) as url:
        await _try(rig, "PgBouncer", url)


async def _try(rig: Val13xRig, pooler: str, url: str) -> None:
    """Run one election server behind the pooler until it exits or times out, and record the result."""
    rig.doing(f"starting a server behind {pooler}")
    shared = await shares_sessions(url)
    (port,) = free_ports(1)
    number = len(rig.also)
    server = ElectionServer(
        POOLED,
        3,
        port,
        ["--backend", url],
        rig.postgres.environment(),
        lambda _session: rig.directory / f"val13x-pooled-s{number}.log",
    )
    rig.also.append(server.process)
    server.start()
    status: int | None = None
    with contextlib.suppress(ProcessError):
        status = await server.process.wait_async(_END_S)
    server.process.kill()
    text = server.log_path.read_text(errors="replace")
    lines = [line for line in text.splitlines() if line.startswith("error: ")] or text.strip().splitlines() or [""]
    with (rig.directory / names.POOLER_FILE).open("a", encoding="utf-8") as file:
        file.write(
            f"{pooler}: one connection's statements ran in several server sessions: {shared}\n"
            f"$ plasma {' '.join(server.process.argv[3:])}\n{text.rstrip()}\nexit status {status}\n\n"
        )
    rig.observe(
        PoolerAttempt(
            at_ns=time.monotonic_ns(),
            trial=rig.trial,
            pooler=pooler,
            shared=shared,
            status=status,
            said=lines[0][:500],
            acquired=server.count_in_log("acquired leadership"),
        )
    )


async def let_in_without_password(database: PostgresServer) -> None:
    """Create a role without a password for the poolers, which are not configured with passwords.

    The role may connect only to its own database, and only from loopback.
    """
    for statement in (f"CREATE ROLE {ROLE} LOGIN", f"CREATE DATABASE {ROLE} OWNER {ROLE}"):
        await database.execute(statement, timeout=30.0)
    rules = database.data_dir / "pg_hba.conf"
    rules.write_text(f"host {ROLE} {ROLE} 127.0.0.1/32 trust\n" + rules.read_text())
    await database.execute("SELECT pg_reload_conf()")
    await _eventually(
        lambda: _opens(f"postgres://{ROLE}@127.0.0.1:{database.port}/{ROLE}"), "the pooled role can connect"
    )


async def _opens(url: str) -> bool:
    try:
        (await open_session(url, timeout=2.0)).terminate()
    except PostgresError:
        return False
    return True


async def _eventually(holds: Callable[[], Awaitable[Any]], what: str) -> None:
    if not await wait_until(holds, 10.0, 0.05):
        raise WaitTimeout(f"timed out after 10 s waiting for: {what}")
