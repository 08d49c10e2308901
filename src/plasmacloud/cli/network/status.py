"""`plasma network status` and `plasma network trace`: network diagnostics."""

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
    """Show OVN's processes, quorum and lag.

    The exit code is 0 only if the networks are healthy and can survive the loss of any one host. ↻ counts the crashes
    and hangs of a process.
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
@click.option("--flows", "show_flows", is_flag=True, help="Also print the OVN logical flows that the packet matches.")
@cluster_command
def trace(settings: Settings, source: str, destination: str, service: str, *, show_flows: bool) -> None:
    """Explain why a packet is delivered or dropped.

    SOURCE and DESTINATION are names or addresses. SERVICE is, for example, tcp/443, udp/53 or icmp. No packet is sent.
    Between two VMs or ports, the result is checked against OVN's own trace. The exit code is 0 only if the packet is
    delivered.
    """
    state = settings.run(read_state)
    packet = explanation.make_packet(state, source, destination, service)
    steps, remarks = explanation.trace(state, packet), explanation.host_problems(state, packet)
    try:
        flows = asyncio.run(trace_flows(state, packet, settings.tls))
    except OvnError as error:
        flows, remarks = None, [*remarks, f"could not check against OVN: {error}"]
    arrives = steps[-1].passes if flows is None else flows.delivered
    if flows is not None:
        opinion = "agree" if arrives == steps[-1].passes else "disagree: see `plasma network status`"
        remarks.append(f"OVN's flows {opinion}")
    text = flows.text if flows is not None and show_flows else ""
    if settings.output == "table":
        lines = [f"{'✓' if step.passes else '✗'} {step.text}" for step in steps]
        click.echo("\n".join(filter(None, (text, *lines, *remarks, "packet passes" if arrives else "packet dropped"))))
    else:
        emit(
            {"passes": arrives, "steps": msgspec.to_builtins(steps), "remarks": remarks, "flows": text}, settings.output
        )
    if not arrives:
        raise click.exceptions.Exit(ExitCode.FAILED)
