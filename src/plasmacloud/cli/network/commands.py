"""`plasma network`: manage VM networks and their routers, security groups and load balancers."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.network.changes import Edit, carry_out, changes_networks, read_networks
from plasmacloud.cli.network.resources import KINDS, commands_of, group_of, show_kinds

if TYPE_CHECKING:
    from plasmacloud.common.network_model.topology import Topology


@click.group(
    cls=LazyGroup,
    supervised="serve",
    commands=[*commands_of("network"), *(group_of(kind) for kind in KINDS if kind != "network")],
    lazy={
        "status": Lazy("plasmacloud.cli.network.status:status", "Show OVN's processes, quorum and lag."),
        "trace": Lazy("plasmacloud.cli.network.status:trace", "Explain why a packet is delivered or dropped."),
        "serve": Lazy("plasmacloud.cli.network.serve:serve", "Run OVN on this host, in the foreground."),
        "remove-host": Lazy("plasmacloud.cli.network.serve:remove_host", "Remove a host from OVN permanently."),
        "rebuild": Lazy("plasmacloud.cli.network.serve:rebuild", "Rebuild OVN's databases from the store."),
    },
    epilog=examples(
        "plasma network create lan --subnet 10.0.0.0/24",
        "plasma vm create debian web1 --network lan",
        "plasma network group create web --member web1 --allow tcp/22",
        "plasma network trace web2 web1 tcp/443",
    ),
)
def network() -> None:
    """Manage VM networks (PrismNet). Traffic keeps flowing while the controller is down."""


@network.command("list", epilog=examples("plasma network list"))
@project_command()
def list_all(settings: CloudSettings) -> None:
    """List networks and all related resources."""
    show_kinds(settings, [*KINDS])


@network.command(epilog=examples("plasma network show lan"))
@click.argument("name")
@project_command()
def show(settings: CloudSettings, name: str) -> None:
    """Show the members of a network and their addresses."""

    state, name = read_networks(settings), settings.qualify(name)
    found = state.topology.find("network", name)
    members = {
        called: {
            "address": member.address,
            **({"address6": member.address6} if found.subnet6 else {}),
            "mac": member.mac,
            "host": (" or " if member.is_shared else " to ").join(member.hosts),
            "interface": member.interface if found.backend == "ovn" else "",
            "groups": ", ".join(state.topology.groups_of(called)),
        }
        for called, member in sorted(state.members.items())
        if member.network == name
    }
    subnets = {"subnet": found.subnet} | ({"subnet6": found.subnet6} if found.subnet6 else {})
    if settings.output != "table":
        emit({"name": name, **subnets, "backend": found.backend, "members": members}, settings.output)
        return
    router = state.topology.router_of(name)
    routing = f"router {router} at {found.gateway}" if router else "no router"
    click.echo(f"{name}: {', '.join(subnets.values())} ({found.backend}), {routing}")
    addresses = ["ADDRESS", "ADDRESS6"] if found.subnet6 else ["ADDRESS"]
    rows = [[called, *(cell or "-" for cell in facts.values())] for called, facts in members.items()]
    table(["MEMBER", *addresses, "MAC", "HOST", "INTERFACE", "GROUPS"], rows, details=("MAC", "INTERFACE"))


@network.command(epilog=examples("plasma network apply shop.toml --dry-run"))
@click.argument("file", type=FILE)
@option("--prune", is_flag=True, help="Delete every resource of the project that is not in the file.")
@changes_networks
def apply(settings: CloudSettings, file: Path, *, prune: bool) -> Edit:
    """Apply a TOML topology file atomically. `export` shows the file format."""
    from plasmacloud.common.network_model.exposure import check_members_kept
    from plasmacloud.common.network_model.projects import with_full_references
    from plasmacloud.common.network_model.topology_file import read_topology

    described = read_topology(file)
    if prune and not any(described.of(kind) for kind in KINDS):
        raise ConfigError(
            f"{file} describes nothing, so --prune would delete every network resource",
            hint="check the file; to remove resources, use their delete commands",
        )
    project = settings.project or "default"

    def edit(now: "Topology") -> "Topology":
        if prune:
            return now.replacing(described, project)
        wanted = now.with_all(described.qualified(project))
        check_members_kept(now, with_full_references(wanted))
        return wanted

    return edit


@network.command(epilog=examples("plasma network export > shop.toml"))
@project_command()
def export(settings: CloudSettings) -> None:
    """Print the whole topology as a file for `apply`."""
    from plasmacloud.common.network_model.topology_file import format_topology

    if settings.output == "table":
        click.echo(format_topology(read_networks(settings).topology), nl=False)
    else:
        show_kinds(settings, [*KINDS])


@network.command(epilog=examples("ssh 192.0.2.20 true && plasma network confirm"))
@project_command()
def confirm(settings: CloudSettings) -> None:
    """Confirm the pending change, so that it is not rolled back."""

    carry_out(settings, lambda cloud: cloud.end_trial(settings.project, keep=True), wait=False)


@network.command(epilog=examples("plasma network revert"))
@project_command()
def revert(settings: CloudSettings) -> None:
    """Roll back the unconfirmed change now."""

    carry_out(settings, lambda cloud: cloud.end_trial(settings.project, keep=False))
