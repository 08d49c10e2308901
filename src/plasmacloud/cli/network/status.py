"""`plasma network status` and `plasma network trace`: network diagnostics."""

import click
import msgspec

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, print_result, table
from plasmacloud.common.network_model import health
from plasmacloud.common.network_model.records import DATABASES
from plasmacloud.common.network_model.state import NetworkState


@click.command(epilog=examples("plasma network status", "plasma network status -o json"))
@cloud_command
def status(settings: CloudSettings) -> None:
    """Show OVN's processes, quorum and lag.

    The exit code is 0 only if the networks are healthy and can survive the loss of any one host. ↻ counts the crashes
    and hangs of a process. Notes, such as those on a project's resources, do not affect the exit code.
    """
    state = NetworkState(settings.run(lambda cloud: cloud.state("networks")).view)
    judged = health.judge_networks(state)
    databases = {
        name: dict(zip(("leader", "answering"), health.votes(state, name), strict=True))
        | {"voters": len(state.central.voters), "remotes": state.central.remotes(name)}
        for name in DATABASES
    }
    if settings.output != "table":
        facts = {
            "databases": databases,
            "balancers": health.balancer_health(state) if judged.knows_members else {},
            "revision": state.revision,
            "hosts": dict.fromkeys(state.hosts) | state.statuses,
        }
        emit(msgspec.json.decode(msgspec.json.encode(msgspec.structs.asdict(judged) | facts)), settings.output)
    else:
        click.echo("\n  ".join((judged.sentence, *judged.problems[1:], *(f"note: {it}" for it in judged.remarks))))
        if state.hosts:
            table([column.upper() for column in health.HOST_COLUMNS], health.host_rows(state))
            for name, it in databases.items():
                click.echo(f"{name}: {it['answering']} of {it['voters']} votes; ovn-{name}ctl --db={it['remotes']}")
    if not judged.safe:
        raise click.exceptions.Exit(ExitCode.FAILED)


@click.command(epilog=examples("plasma network trace web1 db1 tcp/5432", "plasma network trace 198.51.100.7 www icmp"))
@click.argument("source")
@click.argument("destination")
@click.argument("service")
@click.option("--flows", "show_flows", is_flag=True, help="Also print the OVN logical flows that the packet matches.")
@project_command()
def trace(settings: CloudSettings, source: str, destination: str, service: str, *, show_flows: bool) -> None:
    """Explain why a packet is delivered or dropped.

    SOURCE and DESTINATION are names or addresses. SERVICE is, for example, tcp/443, udp/53 or icmp. No packet is sent.
    Between two VMs or ports, the result is checked against OVN's own trace. The exit code is 0 only if the packet is
    delivered.
    """
    from plasmacloud.operations.api.networks import PacketTrace

    query = {"from": source, "to": destination, "service": service, "project": settings.project}
    found = settings.call("GET", "/v1/topology/checked-trace", PacketTrace, query=query)
    arrives, steps, remarks, text = found.passes, found.steps, found.remarks, found.flows if show_flows else ""
    lines = [f"{'✓' if step.passes else '✗'} {step.text}" for step in steps]
    shown = "\n".join(filter(None, (text, *lines, *remarks, "packet passes" if arrives else "packet dropped")))
    print_result({"passes": arrives, "steps": steps, "remarks": remarks, "flows": text}, settings.output, shown)
    if not arrives:
        raise click.exceptions.Exit(ExitCode.FAILED)
