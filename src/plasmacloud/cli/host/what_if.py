"""`plasma host what-if`: where a host's VMs would restart if it died now, and which would not fit."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.units import counted
from plasmacloud.cli.common import completion
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, safe, table
from plasmacloud.cli.host.headroom import show_headroom
from plasmacloud.cli.host.zone_loss import show_zone_loss
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.vmc.service.what_if import Outlook


@click.command(
    epilog=examples(
        "plasma host what-if",
        "plasma host what-if h1",
        "plasma host what-if --zones",
        "plasma host what-if --add 2cpu,4GiB,disk=40GiB",
        "plasma host what-if -o json",
    )
)
@click.argument("name", required=False, shell_complete=completion.hosts)
@click.option("--zone", metavar="ZONE", help="Simulate the loss of all machines in this zone.")
@click.option("--zones", "all_zones", is_flag=True, help="Simulate the loss of each zone in turn.")
@click.option(
    "--add", metavar="SIZE", help="Count the further VMs that fit, such as 2cpu,4GiB[,disk=40GiB][,pool=NAME]."
)
@cloud_command
def what_if(
    settings: CloudSettings, name: str | None, zone: str | None = None, all_zones: bool = False, add: str | None = None
) -> int:
    """Show what would happen if the host NAME, or any one host, died now.

    Uses the same placement as a real failover. The whole machine counts: the exit code is 1 if a VM could not
    restart, if the only copy of a disk or an image would be lost, or if the store would lose quorum.

    For a zone, objects, metrics and networks count as well.

    --add shows how many more VMs of a size fit while any one host may still die, and which resource ends first.
    The exit code is 1 if none fits, or if a host must not die for another reason.
    """
    from plasmacloud.vmc.service.restart_outlook import describe_restarts
    from plasmacloud.vmc.service.what_if import Outlook

    if (name is not None) + (zone is not None) + all_zones + (add is not None) > 1:
        raise click.UsageError("pass only one of NAME, --zone, --zones and --add")
    if add is not None:
        return show_headroom(settings, add)
    if zone is not None or all_zones:
        return show_zone_loss(settings, zone)
    outlook = settings.call("GET", "/v1/what-if" if name is None else at("hosts", name, "what-if"), Outlook)
    code = ExitCode.OK if outlook.may_die else ExitCode.FAILED
    if settings.output != "table":
        emit(outlook, settings.output)
        return code
    rows = [
        [safe(host.name), safe(vm.name), safe(vm.to or "nowhere"), safe(vm.why)]
        for host in outlook.hosts
        for vm in host.vms
    ]
    if rows:
        table(["HOST", "VM", "GOES TO", "WHY"], rows)
        click.echo()
    for sentence in describe_restarts({it.name: it.restart for it in outlook.hosts if any(vm.to for vm in it.vms)}):
        click.echo(safe(sentence))
    for host in outlook.hosts:
        if host.rebuild is not None:
            click.echo(safe(f"without {host.name}, {host.rebuild.sentence}"))
    for risk in outlook.others:
        click.echo(safe(f"{risk.machine} runs no VMs, but must not die: {risk.why}"))
    if outlook.double_loss is not None:
        click.echo(safe(outlook.double_loss.sentence))
    subject = "any one of the hosts may die"
    if name is not None:
        alive = outlook.hosts[0].alive
        subject = f"{safe(name)} is safe to lose" if alive else f"{safe(name)} is lost, and its VMs can run elsewhere"
    click.echo(f"{subject}: {'yes' if outlook.may_die else f'no, {_why_not(outlook)}'}")
    return code


def _why_not(outlook: "Outlook") -> str:
    from plasmacloud.vmc.service.machine_loss import Kind

    reasons = []
    for risk in (risk for host in outlook.hosts for risk in host.risks):
        if risk.kind is Kind.HOST and risk.vms:
            count = len(risk.vms)
            reasons.append(f"{counted(count, 'VM')} of {risk.machine} would not fit on another host")
        elif risk.kind is Kind.SUSPENDED:
            reasons.append(risk.why)
        elif risk.kind is not Kind.STORE or not outlook.store_waits_for:
            reasons.append(risk.why if len(outlook.hosts) == 1 else f"{risk.machine}: {risk.why}")
    if outlook.store_waits_for:
        reasons.append(f"the store cannot lose another member while {', '.join(outlook.store_waits_for)} is missing")
    return safe("; ".join(dict.fromkeys(reasons))) or "no host is alive"
