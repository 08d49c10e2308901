"""`plasma backup status`, `exclude` and `include`: what is backed up, and what has opted out."""

import time
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.backup.resume import remind_of_silence
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.command(epilog=examples("plasma backup status"))
@cluster_command
def status(settings: Settings) -> int:
    """List each VM, bucket and metrics tenant with its newest verified backup.

    Exit code 1 means that one of them is not excluded, and that its newest backup is missing, too old or damaged.
    """
    from plasmacloud.operations.backup.coverage import defects_of, find_uncovered, last_verified_ns, unstarted_copies
    from plasmacloud.operations.backup.inventory import read_names, read_sources
    from plasmacloud.operations.backup.records import EXCLUDED, LOST
    from plasmacloud.operations.health.snapshot_watcher import read_snapshot
    from plasmacloud.operations.health.verdict import format_elapsed
    from plasmacloud.vmc.service.tasks import read_tasks

    async def work(client: "Client") -> list[dict[str, Any]]:
        await remind_of_silence(client)
        sources, snapshot = await read_sources(client, settings.tls), await read_snapshot(client)
        for task in await read_tasks(client) if settings.output == "table" else ():
            if task.kind == "backup":
                errors.say(f"{task.id} is running: {task.says}")
        reports = snapshot.backups
        states = dict.fromkeys(sources, "ok")
        states |= dict.fromkeys(find_uncovered(sources, reports, (), time.time_ns()), "no recent backup")
        verified = {name: last_verified_ns(name, created_ns, reports) for name, created_ns in sources.items()}
        verified[""] = max((report.proven_ns for report in reports), default=0)
        for name in sorted({name for report in reports for name in report.defects}):
            if name in sources or not name.startswith(("vms/", "buckets/", "metrics/")):
                defects = defects_of(name, reports)
                is_damaged = defects.damaged_ns > verified.setdefault(name, last_verified_ns(name, 0, reports))
                states[name] = "damaged" if is_damaged else "failing" if defects.error else states.get(name, "ok")
        states |= dict.fromkeys(unstarted_copies(snapshot.inventory), "not backed up until started")
        states |= dict.fromkeys(await read_names(client, EXCLUDED), "excluded")
        states |= dict.fromkeys(await read_names(client, LOST), "not restored yet")
        return [
            {
                "source": name or "store",
                "state": state,
                "verified_ns": verified.get(name, last_verified_ns(name, 0, reports)),
                "damaged": (defects := defects_of(name, reports)).damaged,
                "skipped": defects.skipped,
                "excluded_disks": list(defects.excluded),
                "warning": defects.warning,
                "error": defects.error,
            }
            for name, state in states.items()
        ]

    found = settings.run(work)
    if settings.output != "table":
        emit(found, settings.output)
    else:
        ages = [
            f"{format_elapsed(time.time_ns() - ns)} ago" if (ns := row["verified_ns"]) else "never" for row in found
        ]
        rows = [[row["source"], age, row["state"]] for row, age in zip(found, ages, strict=True)]
        table(["SOURCE", "VERIFIED BACKUP", "STATE"], rows)
        for row in found:
            for name, problem in row["damaged"].items():
                click.echo(f"{row['source']}: {name} cannot be restored completely: {problem}")
            if row["state"] == "failing":
                click.echo(f"{row['source']}: the last attempt failed: {row['error']}")
            if row["excluded_disks"]:
                click.echo(f"{row['source']}: disks that a job leaves out: {', '.join(row['excluded_disks'])}")
            if row["warning"]:
                click.echo(f"{row['source']}: {row['warning']}")
            if row["skipped"]:
                click.echo(
                    f"{row['source']}: object versions left out because they need a client's key: {row['skipped']}"
                )
    return ExitCode.OK if all(row["state"] in ("ok", "excluded") for row in found) else ExitCode.FAILED


@click.command(epilog=examples("plasma backup exclude vms/scratch buckets/cache"))
@click.argument("sources", nargs=-1, required=True, metavar="WHAT...")
@cluster_command
def exclude(settings: Settings, sources: tuple[str, ...]) -> None:
    """Leave vms/NAME, buckets/NAME, metrics/TENANT or images/POOL out of backups, and stop warning about it.

    Existing backups are kept. During a disaster recovery, this also gives up restoring it. A later VM or bucket of
    the same name is backed up again.
    """
    from plasmacloud.operations.backup.inventory import read_incarnations
    from plasmacloud.operations.backup.lost_disks import unmark_lost
    from plasmacloud.operations.backup.records import EXCLUDED

    async def work(client: "Client") -> None:
        _checked(sources)
        current = await read_incarnations(client, settings.tls)
        for source in sources:
            await client.put(EXCLUDED + source, current[source].identity if source in current else "")
            await unmark_lost(client, source)
            click.echo(f"{source} is excluded from backups")

    settings.run(work)


@click.command(epilog=examples("plasma backup include vms/scratch"))
@click.argument("sources", nargs=-1, required=True, metavar="WHAT...")
@cluster_command
def include(settings: Settings, sources: tuple[str, ...]) -> None:
    """Undo `plasma backup exclude`."""
    from plasmacloud.operations.backup.records import EXCLUDED

    async def work(client: "Client") -> None:
        for source in _checked(sources):
            await client.delete(EXCLUDED + source)
            click.echo(f"{source} is included in backups")

    settings.run(work)


def _checked(sources: tuple[str, ...]) -> tuple[str, ...]:
    for source in sources:
        kind, _, name = source.partition("/")
        if kind not in ("vms", "buckets", "metrics", "images") or not name or "*" in name:
            raise ConfigError(f"{source!r} is not a backup source", hint="use a name from `plasma backup status`")
    return sources
