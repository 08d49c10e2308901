"""`plasma network status` and `trace`: why the networks do what they do."""

import asyncio

import click
import msgspec

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.common.network_model import health
from plasmacloud.common.network_model import trace as explanation
from plasmacloud.common.network_model.records import DATABASES
from plasmacloud.common.network_model.state import read_state
from plasmacloud.prismnet.jsonrpc import OvnError
from plasmacloud.prismnet.ovn_trace import trace_flows


@click.command(epilog=examples("plasma network status", "plasma network status -o json"))
@cluster_command
def status(settings: Settings) -> None:
    """Show OVN's processes, its quorum and its lag.

    Exit code 0 only if nothing is wrong and any one host may die. ↻ counts deaths and hangs.
    """
    state = settings.run(read_state)
    judged = health.judge_networks(state)
    databases = {
        name: dict(zip(("leader", "answering"), health.votes(state, name), strict=True))
        | {"voters": len(state.central.voters), "remotes": state.central.remotes(name)}
        for name in DATABASES
    }
    if settings.output != "table":
        facts = {
            "databases": databases,
            "revision": state.revision,
            "hosts": dict.fromkeys(state.hosts) | state.statuses,
        }
        emit(msgspec.json.decode(msgspec.json.encode(msgspec.structs.asdict(judged) | facts)), settings.output)
    else:
        click.echo("\n  ".join((judged.sentence, *judged.problems[1:])))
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
@click.option("--flows", "show_flows", is_flag=True, help="Also print OVN's logical flows that it meets.")
@cluster_command
def trace(settings: Settings, source: str, destination: str, service: str, *, show_flows: bool) -> None:
    """Explain why a packet arrives or not.

    Both ends are names or addresses; SERVICE is such as tcp/443, udp/53 or icmp. Nothing is sent. Between two VMs or
    ports, OVN is asked for its own opinion. Exit code 0 only if it arrives.
    """
    state = settings.run(read_state)
    packet = explanation.make_packet(state, source, destination, service)
    steps, remarks = explanation.trace(state, packet), explanation.host_troubles(state, packet)
    try:
        flows = asyncio.run(trace_flows(state, packet, settings.tls))
    except OvnError as error:
        flows, remarks = None, [*remarks, f"OVN was not asked: {error}"]
    arrives = steps[-1].passes if flows is None else flows.delivered
    if flows is not None:
        opinion = "say the same" if arrives == steps[-1].passes else "say otherwise: see `plasma network status`"
        remarks.append(f"OVN's flows {opinion}")
    text = flows.text if flows is not None and show_flows else ""
    if settings.output == "table":
        lines = [f"{'✓' if step.passes else '✗'} {step.text}" for step in steps]
        click.echo("\n".join(filter(None, (text, *lines, *remarks, "it passes" if arrives else "it is dropped"))))
    else:
        emit(
            {"passes": arrives, "steps": msgspec.to_builtins(steps), "remarks": remarks, "flows": text}, settings.output
        )
    if not arrives:
        raise click.exceptions.Exit(ExitCode.FAILED)
