"""`plasma doctor`: find upcoming problems and print the commands that fix them."""

from operator import methodcaller
from pathlib import Path

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result


@click.command(epilog=examples("plasma doctor", "plasma doctor -o json", "plasma doctor --bundle"))
@click.option(
    "--bundle",
    type=click.Path(path_type=Path),
    is_flag=False,
    flag_value=".",
    metavar="[FILE]",
    help="Instead, archive the logs and state of all machines, without secrets. Run it as root on one of them.",
)
@cloud_command
def doctor(settings: CloudSettings, bundle: Path | None = None) -> int:
    """Find problems that will cause trouble if left alone, and suggest a fix for each.

    Checks for ports that need no credentials, old or unverified backups, disks that are filling up, clock skew,
    certificates that are not being renewed, unfinished upgrades, crash-looping roles, swap, overcommitted memory, slow
    bonds and hosts that a reboot cannot empty. It also includes the current advice of `plasma status`, and says
    which machines encrypt their data. The exit code is 0 only if no problem is found; a suggestion is not one.
    """
    if bundle is not None:
        from plasmacloud.cli.status.bundle import write_bundle

        write_bundle(bundle, settings.output)
        return ExitCode.OK

    from plasmacloud.cli.status.screen import advice_lines, machine_lines, mark_causes

    try:
        found = settings.run(lambda cloud: cloud.doctor())
    except PlasmaError as error:
        if now := settings.run(methodcaller("diagnosis", after=error)):
            marked = mark_causes(now.advice, has_quorum=False)
            lines = [*advice_lines(marked, runbooks=True), "", *machine_lines(now), ""]
            print_result(now.advice, settings.output, "\n".join([*lines, "? The other checks need the store's quorum"]))
            if settings.output == "table":
                return error.exit_code
        raise
    text = "\n".join(advice_lines(mark_causes(found), runbooks=True))
    print_result(found, settings.output, text or "✓ Nothing to do")
    return ExitCode.OK if all(each.optional for each in found) else ExitCode.FAILED
