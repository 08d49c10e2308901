"""`plasma backup status`, `exclude` and `include`: what is backed up, and what has opted out."""

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, format_time, table


@click.command(epilog=examples("plasma backup status"))
@cloud_command
def status(settings: CloudSettings) -> int:
    """List each source with its newest verified backup, and the jobs that cover it.

    Exit code 1 means that the cluster is not protected: a source that is not excluded has no recent intact backup
    outside the cluster, no machine runs the jobs, a job has failed, or no copy of a key has been confirmed.
    """
    from plasmacloud.backup.coverage import DEPENDENCES, name_sources
    from plasmacloud.operations.api.backup_coverage_routes import BackupCoverage

    coverage = settings.call("GET", "/v1/backup-coverage", BackupCoverage)
    for remark in coverage.warnings + (coverage.running if settings.output == "table" else []):
        errors.say(remark)
    found = coverage.sources
    if settings.output != "table":
        emit(found, settings.output)
    else:
        moments = [format_time(ns / 1e9) if (ns := row.verified_ns) else "never" for row in found]
        rows = [[it.source, at, ", ".join(it.jobs) or "none", it.state] for it, at in zip(found, moments, strict=True)]
        table(["SOURCE", "VERIFIED BACKUP", "JOBS", "STATE"], rows)
        for row in found:
            for name, problem in row.damaged.items():
                click.echo(f"{row.source}: {name} cannot be restored completely: {problem}")
            if row.state == "failing":
                click.echo(f"{row.source}: the last attempt failed: {row.error}")
            if row.excluded_disks:
                click.echo(f"{row.source}: disks that a job leaves out: {', '.join(row.excluded_disks)}")
            if row.warning:
                click.echo(f"{row.source}: {row.warning}")
            if row.skipped:
                click.echo(f"{row.source}: object versions left out because they need a client's key: {row.skipped}")
            if row.state == "incomplete":
                click.echo(f"{row.source}: to accept that, run: plasma backup exclude --only-sse-c {row.source}")
    for state, (says, command) in DEPENDENCES.items():
        if names := [row.source for row in found if row.state == state]:
            errors.say(f"not protected: the backups of {name_sources(names)} {says}; run: {command}")
    for gap in coverage.gaps:
        errors.say(f"not protected: {gap}")
    is_protected = not coverage.gaps and all(row.state in ("ok", "excluded") for row in found)
    return ExitCode.OK if is_protected else ExitCode.FAILED


@click.command(
    epilog=examples(
        "plasma backup exclude vms/scratch buckets/cache", "plasma backup exclude --only-sse-c buckets/photos"
    )
)
@click.argument("sources", nargs=-1, required=True, metavar="WHAT...")
@click.option(
    "--only-sse-c",
    is_flag=True,
    help="Keep backing up these buckets, and accept that their backups lack objects that need a client's key.",
)
@cloud_command
def exclude(settings: CloudSettings, sources: tuple[str, ...], only_sse_c: bool) -> None:
    """Leave vms/NAME, buckets/NAME, metrics/TENANT or images/POOL out of backups, and stop warning about it.

    Existing backups are kept. During a disaster recovery, this also gives up restoring it. A later VM or bucket of
    the same name is backed up again.
    """
    _set_excluded(settings, sources, excluded=True, only_sse_c=only_sse_c)


@click.command(epilog=examples("plasma backup include vms/scratch"))
@click.argument("sources", nargs=-1, required=True, metavar="WHAT...")
@cloud_command
def include(settings: CloudSettings, sources: tuple[str, ...]) -> None:
    """Undo `plasma backup exclude`."""
    _set_excluded(settings, sources, excluded=False)


def _set_excluded(
    settings: CloudSettings, sources: tuple[str, ...], *, excluded: bool, only_sse_c: bool = False
) -> None:
    # Earlier releases refuse the field even if it is false.
    body = {"sources": sources, "excluded": excluded} | ({"only_sse_c": True} if only_sse_c else {})
    settings.call("PATCH", "/v1/backup-coverage", object, body, repeatable=True)
    for source in sources:
        subject = f"the SSE-C objects of {source} are" if only_sse_c else f"{source} is"
        click.echo(f"{subject} {'excluded from' if excluded else 'included in'} backups")
