"""The output of `plasma host what-if --zone` and `--zones`."""

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.common.output import emit, safe, table


def show_zone_loss(settings: CloudSettings, name: str | None) -> int:
    """Print the effect of losing the named zone, or each zone in turn, and return the exit code."""
    known = settings.run(lambda cloud: cloud.status()).zones
    if not known:
        raise ConfigError(
            "no machine has a zone, or you may not see the whole cluster",
            hint="assign zones with: plasma cluster zone set ZONE MACHINE...",
        )
    zones = [zone for zone in known if name in (None, zone.name)]
    if not zones:
        raise ConfigError(f"zone {name!r} does not exist", hint=f"known zones: {', '.join(it.name for it in known)}")
    may_die = all(zone.may_die for zone in zones)
    code = ExitCode.OK if may_die else ExitCode.FAILED
    if settings.output != "table":
        emit({"may_die": may_die, "zones": zones}, settings.output)
        return code
    if rows := [[*map(safe, (zone.name, vm.name, vm.to or "nowhere", vm.why))] for zone in zones for vm in zone.vms]:
        table(["ZONE", "VM", "GOES TO", "WHY"], rows)
        click.echo()
    for zone in zones:
        state = "is down" if not zone.alive else "is safe to lose" if zone.may_die else "must not die"
        click.echo(safe(f"zone {zone.name} ({', '.join(zone.machines)}) {state}"))
        for problem in zone.problems:
            click.echo(f"  - {safe(problem)}")
    if name is None:
        click.echo(f"any one zone may die: {'yes' if may_die else 'no'}")
    return code
