"""`plasma pool scrub`: start, cancel or show the verification of a pool's data."""

import click

from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.identity.api_paths import at


@click.command(
    epilog=examples("plasma pool scrub", "plasma pool scrub fast --within 12h", "plasma pool scrub --status")
)
@click.argument("name", default="default")
@duration_option("--within", "wait_s", help="Follow the scrub for up to this long.")
@click.option("--status", is_flag=True, help="Show the progress or the last result, and start nothing.")
@click.option("--cancel", is_flag=True, help="Stop the running scrub.")
@cloud_command
def scrub(settings: CloudSettings, name: str, wait_s: float | None, status: bool, cancel: bool) -> None:
    """Read all disks, snapshots and images of the pool NAME, and repair damage from other copies.

    The scrub runs in the background while the VMs keep running, and continues if this command is interrupted. If it
    cannot tell which copy is right, it reports the damage and overwrites nothing. Storage servers also scrub on a
    schedule: see --scrub-interval and --scrub-rate of `plasma pool serve`.

    With --within or --status, the exit code is 7 if damage remains. With --within, it is 9 if data was left out.
    """
    from plasmacloud.cli.storage.scrub_report import read_report, wait_for_scrub
    from plasmacloud.vmc.model.scrubs import ScrubRequest

    if cancel and (status or wait_s is not None):
        raise click.UsageError("--cancel cannot be combined with --status or --within")
    request = ""
    if not status:
        path = at("pools", name, "scrub")
        request = settings.call("POST", path, ScrubRequest, query={"cancel": cancel}, repeatable=True).id
        say(f"asked the servers of the pool {name} to {'stop scrubbing' if cancel else 'scrub it'}")
    if wait_s is not None:
        report = settings.run(lambda cloud: wait_for_scrub(cloud, name, request, wait_s))
    elif status:
        report = settings.run(lambda cloud: read_report(cloud, name))
    else:
        say(f"see: plasma pool scrub {name} --status")
        if settings.output != "table":
            emit({"pool": name, "request": request}, settings.output)
        return
    report.print(settings.output)
    report.check(must_be_complete=wait_s is not None)
