"""`plasma pool bad-blocks`: list the blocks that have no intact copy, and resolve them."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, safe, table
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.vmc.model.bad_blocks import BadBlocks, Resolution


@click.command(
    "bad-blocks",
    epilog=examples(
        "plasma pool bad-blocks",
        "plasma pool bad-blocks web --zero --accept-data-loss",
        "plasma pool bad-blocks web --disk root --offset 40960 --keep n2-41c7 --accept-data-loss",
    ),
)
@click.argument("vm", default="")
@click.option("--zero", is_flag=True, help="Overwrite the bad blocks with zeros.")
@click.option("--keep", default="", metavar="SERVER", help="Accept the blocks as they are on this storage server.")
@click.option("--disk", default="", metavar="NAME", help="Resolve only the blocks of this disk.")
@click.option("--offset", type=click.IntRange(0), help="Resolve only the listed range that contains this byte.")
@click.option("--accept-data-loss", "--yes", is_flag=True, help="Do it. Without this flag, the command only checks.")
@project_command()
def bad_blocks(
    settings: CloudSettings, vm: str, zero: bool, keep: str, disk: str, offset: int | None, accept_data_loss: bool
) -> None:
    """List the bad blocks of VM, or of all VMs, and resolve them with --zero or --keep.

    A block is bad if a read or a scrub has found no intact copy. Resolving it overwrites all replicas, and is refused
    while one of them is offline, unless its host is confirmed dead. The VM may keep running.

    A doubtful block is readable, and waits for another server to verify it after a crash. --keep ends that wait.
    An unverified disk has lost its checksums, and waits for another replica likewise.

    The exit code is 7 if bad blocks remain.
    """
    from plasmacloud.vmc.model.bad_blocks import BadBlocks, Resolution

    if (zero or keep or disk or offset is not None or accept_data_loss) and not (vm and zero != bool(keep)):
        raise click.UsageError("to resolve blocks, name a VM, and pass either --zero or --keep")
    vms, files = ([settings.qualify(vm)], []) if vm else _find_damage(settings)
    reports = {name: settings.call("GET", at("vms", name, "bad-blocks"), BadBlocks) for name in vms}
    if zero or keep:
        choice = Resolution(action="zero" if zero else "accept", server=keep, disk=disk, offset=offset)
        _check_choice(reports[vms[0]], choice, has_consent=accept_data_loss)
        reports[vms[0]] = settings.call("POST", at("vms", vms[0], "bad-blocks"), BadBlocks, choice)
        say(f"blocks overwritten on all replicas: {reports[vms[0]].resolved}")
    if settings.output == "table":
        _print(reports, files)
    else:
        emit({"vms": reports, "files": files}, settings.output)
    if files or any(report.bad for report in reports.values()):
        hint = "start any offline storage server first; docs/cluster/pools-and-drives.md explains the choices"
        raise StorageError("some blocks have no intact copy", hint=hint)


def check_exported(file: Path, bad: Sequence[tuple[int, int]], *, is_unverified: bool) -> None:
    """Say whether an exported disk is unverified. List the ranges that it lacks, and raise `StorageError` if any."""
    from plasmacloud.vmc.model.bad_blocks import UNVERIFIED_ADVICE, UNVERIFIED_EXPORT

    if is_unverified:
        say(f"{file}: {UNVERIFIED_EXPORT}: {UNVERIFIED_ADVICE}", color="yellow")
    for offset, length in bad:
        say(f"NOT exported: {length} bytes at offset {offset}")
    if bad:
        raise StorageError(f"{file} was written with zeros in place of bad blocks", hint="see `plasma pool bad-blocks`")


def incomplete_copy(copy: str, vm: str) -> StorageError:
    """Return the error of a command that has created a snapshot or a clone with bad blocks."""
    hint = f"start any offline storage server, which may repair them; see `plasma pool bad-blocks {safe(vm)}`"
    return StorageError(f"{copy} was created, but its bad blocks cannot be read", hint=hint)


def _find_damage(settings: CloudSettings) -> tuple[list[str], list[str]]:
    """Return the VMs that have bad blocks, and the descriptions of the damaged snapshots and images."""
    from plasmacloud.vmc.model.replica_status import replica_status_in

    status = replica_status_in(settings.run(lambda cloud: cloud.state("replicas")).view)
    damage = [each for server in status.servers.values() if server.scrub for each in server.scrub.damage]
    disks = {each.subject.name for each in damage if each.subject.kind == "disk"}
    files = {f"{each.description}: {each.problem.value}" for each in damage if each.subject.kind != "disk"}
    return sorted(it.vm for name, it in status.copies.items() if name in disks and not it.deleted), sorted(files)


def _check_choice(report: "BadBlocks", choice: "Resolution", *, has_consent: bool) -> None:
    if choice.server not in ("", *report.servers):
        raise ConfigError(f"{choice.server} has no in-sync replica", hint=f"choose {' or '.join(report.servers)}")
    if not (chosen := list(filter(choice.covers, report.ranges))):
        raise ConfigError("no bad block matches, so nothing was changed")
    if not has_consent:
        for each in chosen:
            verb = "accept" if each.state == "unverified" else "overwrite"
            say(safe(f"would {verb} {each.length} bytes at offset {each.offset} of the disk {each.disk}"))
        raise ConfigError("nothing was changed", hint="to do it, pass --accept-data-loss")


def _print(reports: "dict[str, BadBlocks]", files: list[str]) -> None:
    rows = [
        [safe(vm), safe(it.disk), it.offset, it.length, safe(", waits for ".join([it.state, *it.waits_for]))]
        for vm, report in reports.items()
        for it in report.ranges
    ]
    if rows:
        table(["VM", "DISK", "OFFSET", "BYTES", "STATE"], rows)
    for vm, it in reports.items():
        counts = f"{it.bad} bad, {it.doubtful} doubtful, {it.unverified} used unverified"
        click.echo(safe(f"blocks of {vm}: {counts}; replicas in sync: {', '.join(it.servers)}"))
    for line in files if files or reports else ["no bad blocks are known"]:
        click.echo(safe(line))
