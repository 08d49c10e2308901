"""`plasma site rehearse`: boot isolated copies of standbys, and write the lab's report."""

import re
from pathlib import Path
from typing import Any

import click

from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import FOLDER, option
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.cli.site.common import request, selecting_command, show


def _compile(_context: click.Context, _parameter: click.Parameter, text: str | None) -> re.Pattern[bytes] | None:
    try:
        return re.compile(text.encode()) if text else None
    except re.error as error:
        raise click.BadParameter(str(error)) from None


@click.command(epilog=examples("plasma site rehearse --in-project shop --expect login: --hold 1h"))
@option("--expect", metavar="REGEX", callback=_compile, help="What each guest must print on its serial console.")
@duration_option("--within", "within_s", default="30m", help="Time limit to boot.")
@duration_option("--hold", "hold_s", help="Keep the copies this long, for your own tests.")
@option("--out", type=FOLDER, help="Evidence directory.  [default: plasma-lab/TIME]")
@option("--clean-up", is_flag=True, help="Only delete the copies of a rehearsal that was killed.")
@selecting_command
def rehearse(settings: CloudSettings, selection: object, *, out: Path | None, clean_up: bool, **options: Any) -> None:
    """Boot copies of standbys on isolated networks, write a report, and delete them.

    Run this at the site of the standbys. Replication continues. The exit code is 0 only if the rehearsal has passed.
    """
    if clean_up:
        names = request(settings, "DELETE", "/rehearsal", list[str])
        show(settings, names, f"deleting {', '.join(names)}" if names else "no rehearsal has left a copy")
        return
    from plasmacloud.cli.lab.commands import evidence_directory, run_and_exit
    from plasmacloud.cli.site.rehearsal_rig import RehearsalRig
    from plasmacloud.lab.engine.coverage import Coverage
    from plasmacloud.lab.engine.evidence import command_line
    from plasmacloud.lab.runner import ExternalRun
    from plasmacloud.lab.targets.sites.vm_suites import SiteRehearsal

    def prepare(plan: Any, recorder: Any, scratch: Path) -> Any:
        rig = RehearsalRig(plan, scratch, recorder, settings.api_servers())
        return rig, rig.run(selection, options["expect"], options["hold_s"] or 0.0)

    request(settings, "POST", "/rehearsal", object, selection, dry_run=True)
    remarks = [] if options["expect"] else ["not tested: whether guests without a health check boot; see --expect"]
    plans, external = [SiteRehearsal().plan_with(options["within_s"])], ExternalRun(prepare, command_line())
    context, coverage = click.get_current_context(), Coverage(remarks=remarks)
    run_and_exit(context, plans, evidence_directory(out), 0, coverage=coverage, external=external)
