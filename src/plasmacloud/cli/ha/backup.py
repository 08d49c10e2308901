"""`plasma ha backup`: back up and restore the election tables.

These commands connect to the database directly, because the election servers may be down.
"""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from plasmacloud.base.errors import ConfigError, StorageError, reported_as
from plasmacloud.base.units import format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import is_standard_output, private_file
from plasmacloud.cli.common.options import EXISTING_FILE, FILE, option
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.ha.client import HaSettings, ha_command

T = TypeVar("T")
_WORK_S = 60.0
_CONNECT_S = 5.0

BACKEND = option(
    "--backend",
    required=True,
    metavar="URL",
    envvar="PLASMA_HA_BACKEND",
    show_envvar=True,
    help="Database URL: postgres://user@host/database.",
)


@click.group(
    epilog=examples(
        "plasma ha backup create ha.backup --backend postgres://ha@127.0.0.1/ha",
        "plasma ha backup restore ha.backup --backend postgres://ha@127.0.0.1/ha --dry-run",
    )
)
def backup() -> None:
    """Back up and restore the election tables: epochs, audit log, quorum transitions and holds."""


@backup.command(
    epilog=examples(
        "plasma ha backup create ha.backup --backend postgres://ha@127.0.0.1/ha",
        "PLASMA_HA_BACKEND=postgres://ha@db/ha plasma ha backup create ha-$(date +%F).backup -o json",
    )
)
@click.argument("file", type=FILE)
@BACKEND
@ha_command
def create(settings: HaSettings, file: Path, backend: str) -> None:
    """Write a consistent snapshot of all elections in the database to FILE, atomically.

    The election servers can keep running. Exit codes: 5 the database is unreachable; 7 FILE cannot be written.
    """
    from plasmacloud.election.server.backup import dump, encode

    content = _with_database(backend, dump)
    data = encode(content)
    with private_file(file) as output:
        output.write(data)
    body = {
        "file": str(file),
        "size_bytes": len(data),
        "created_at": content.created_at,
        "elections": content.elections(),
        "rows": {name: len(rows) for name, rows in content.tables.items()},
    }
    to_itself = is_standard_output(file)
    if settings.output != "table" and not to_itself:
        emit(body, settings.output)
        return
    listed = ", ".join(f"{name} at epoch {number}" for name, number in content.elections().items()) or "no elections"
    click.echo(f"{file}: {format_size(len(data))}, {listed}", err=to_itself)


@backup.command(
    epilog=examples(
        "plasma ha backup restore ha.backup --backend postgres://ha@127.0.0.1/ha --dry-run",
        "plasma ha backup restore ha.backup --backend postgres://ha@127.0.0.1/ha \\",
        "  --operator ann --reason 'the database was lost'",
    )
)
@click.argument("file", type=EXISTING_FILE)
@BACKEND
@option("--operator", default="", metavar="NAME", help="Operator name for the audit log; required without --dry-run.")
@option("--reason", default="", help="Reason for the audit log; required without --dry-run.")
@option(
    "--epoch-margin",
    type=click.IntRange(min=0),
    default=1000,
    help="Skip this many epochs, so that epochs issued after the backup are not reused.",
)
@option("--force", is_flag=True, help="Restore even if newer history would be lost or a leader is active.")
@option("--dry-run", is_flag=True, help="Verify FILE and show the plan without changing anything.")
@ha_command
def restore(
    settings: HaSettings,
    file: Path,
    backend: str,
    operator: str,
    reason: str,
    epoch_margin: int,
    force: bool,
    dry_run: bool,
) -> None:
    """Restore FILE into the database in one transaction. Stop the election servers first.

    Epochs and their holders are replaced; audit entries and quorum transitions are merged. Epochs never decrease, and
    there is no leader until the next election.

    Exit codes: 0 restored, or the dry run passed; 3 refused, nothing changed; 5 the database is unreachable; 7 FILE is
    damaged.
    """
    from plasmacloud.election.server import backup as store

    with reported_as(StorageError, f"cannot read {file}"):
        content = store.decode(file.read_bytes())
    if not dry_run and not (operator.strip() and reason.strip()):
        raise click.UsageError("a restore needs --operator and --reason for the audit log")

    async def look(connection: Any) -> "list[store.ElectionPlan]":
        current, held = await store.read_current_state(connection, content)
        return store.plan_restore(content, current, held, margin=epoch_margin)

    async def work(connection: Any) -> "list[store.ElectionPlan]":
        return await store.restore(
            connection, content, operator=operator, reason=reason, force=force, margin=epoch_margin
        )

    plans = _with_database(backend, look if dry_run else work, writes=not dry_run)
    _show(settings, content.created_at, plans, dry_run)
    if dry_run:
        store.refuse(plans, force=force)


def _show(settings: HaSettings, created_at: str, plans: list[Any], dry_run: bool) -> None:
    if settings.output != "table":
        emit({"created_at": created_at, "done": not dry_run, "elections": plans}, settings.output)
        return
    table(
        ["ELECTION", "BACKUP EPOCH", "DATABASE EPOCH", "RESTORED EPOCH"],
        [[plan.election, plan.backup_epoch, plan.current_epoch, plan.restored_epoch] for plan in plans],
    )
    errors.say("dry run: nothing was changed" if dry_run else "restored; start the election servers")


def _with_database(url: str, work: Callable[[Any], Awaitable[T]], *, writes: bool = False) -> T:
    """Run ``work`` with a new database connection. Database failures are raised as `ElectionError`."""
    if not url.startswith(("postgres://", "postgresql://")):
        scheme = url.partition("://")[0]
        hint = "for an election in ChainFire or etcd, use: plasma chainfire snapshot save"
        raise ConfigError(f"--backend {scheme!r} is not PostgreSQL", hint=hint)

    async def main() -> T:
        from plasmacloud.election.postgres_connect import connect
        from plasmacloud.election.postgres_errors import describe_url, diagnose
        from plasmacloud.postgres.sessions import SESSION_FAILURES

        connection: Any = None
        try:
            async with asyncio.timeout(_WORK_S):
                connection = await connect(url, name="plasma-backup", timeout_s=_CONNECT_S, writes=writes)
                return await work(connection)
        except SESSION_FAILURES as error:
            raise diagnose(error, describe_url(url)) from error
        finally:
            if connection is not None:
                connection.terminate()

    return asyncio.run(main())
