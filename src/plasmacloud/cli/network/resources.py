"""``create``, ``set``, ``delete`` and ``list`` for networks, routers, groups, floating addresses, balancers and ports.

The options map to the fields of `plasmacloud.common.network_model.topology`, so files, the API and the CLI agree.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.network.changes import Edit, changes_networks, read_networks

if TYPE_CHECKING:
    from plasmacloud.common.network_model.topology import Topology


class Field(NamedTuple):
    """A command option. ``many`` names the list field that it appends to, and is empty for a single value."""

    flag: str
    metavar: str
    help: str
    required: bool = False
    many: str = ""


class Kind(NamedTuple):
    """A kind of network resource. ``create`` and ``set`` are example arguments for the help text."""

    noun: str
    about: str
    create: str
    set: str
    fields: Sequence[Field]


_MEMBER: Final = Field("member", "VM", "A VM or port; it need not exist yet.", many="members")
KINDS: Final = {
    "network": Kind(
        "network",
        "VMs join it with --network NAME, and get their addresses by DHCP.",
        "lan --subnet 10.0.0.0/24",
        "lan --dns 192.0.2.53",
        (
            Field("subnet", "CIDR", "Address range; addresses at both ends are reserved.", required=True),
            Field("subnet6", "CIDR", "An IPv6 /64, which needs a router. '' removes it."),
            Field("backend", "ovn|socket", "Default: ovn if any host runs OVN."),
            Field("dns", "ADDRESS", "DNS server for names other than VM names. Default: inherited.", many="dns"),
            Field("mtu", "BYTES", "At most 58 bytes less than the MTU between hosts. Default: 1442."),
        ),
    ),
    "router": Kind(
        "router",
        "Connect networks to each other, and to the outside with NAT.",
        "gw --network lan --address 192.0.2.10/24",
        "gw --network db --via 192.0.2.1",
        (
            Field("network", "NAME", "A network to attach.", required=True, many="networks"),
            Field("address", "ADDRESS/LENGTH", "External address, shared by the VMs through NAT."),
            Field("via", "ADDRESS", "External gateway (next hop)."),
            Field("address6", "ADDRESS/LENGTH", "External IPv6 address. IPv6 is routed, without NAT."),
            Field("via6", "ADDRESS", "External IPv6 gateway (next hop)."),
            Field("uplink", "NAME", "Uplink name, as configured on the hosts. Default: public."),
        ),
    ),
    "group": Kind(
        "security group",
        "Restrict the traffic of VMs to what the rules allow.",
        "web --member web1 --allow tcp/22 --allow icmp",
        "web --allow 'tcp/443 from 10.0.0.0/8'",
        (
            _MEMBER,
            Field(
                "allow",
                "RULE",
                "tcp/443, udp/10-20, icmp[/TYPE], vrrp, esp or any; optionally: from CIDR|GROUP|NETWORK.",
                many="allow",
            ),
            Field("allow-out", "RULE", "Egress rule: like --allow, with `to`. Default: any.", many="allow-out"),
        ),
    ),
    "floating": Kind(
        "floating address",
        "Give a VM an external address.",
        "www --address 192.0.2.20 --to web1",
        "www --to web2",
        (
            Field("address", "ADDRESS", "An address on a router's uplink.", required=True),
            Field("to", "VM", "The target VM or port.", required=True),
        ),
    ),
    "balancer": Kind(
        "load balancer",
        "Distribute connections across healthy VMs.",
        "shop --address 192.0.2.30 --port 443",
        "shop --member web2 --remove-member web1",
        (
            Field("address", "ADDRESS", "Virtual IP, on a router's uplink or one of its networks.", required=True),
            Field("port", "PORT", "Port that clients connect to.", required=True),
            _MEMBER,
            Field("member-port", "PORT", "Port that members listen on. Default: --port."),
            Field("protocol", "tcp|udp", "Default: tcp."),
        ),
    ),
    "port": Kind(
        "port",
        "Attach a container, or let VMs share an address.",
        "box --network lan --host h1",
        "box --host h2",
        (
            Field("network", "NAME", "An OVN network.", required=True),
            Field("host", "NAME", "Host on which the interface is created."),
            Field("member", "VM", "Instead of --host: a VM or port that may claim the address.", many="members"),
            Field("address", "ADDRESS", "Default: the lowest free address."),
        ),
    ),
}


def _edited(topology: "Topology", kind: str, name: str, given: dict[str, Any], *, new: bool) -> "Topology":
    import msgspec

    from plasmacloud.base.validation import InvalidValue, convert
    from plasmacloud.cli.common.field_names import name_option_in
    from plasmacloud.common.network_model import topology as described
    from plasmacloud.common.network_model.errors import InvalidNetwork, NetworkError
    from plasmacloud.common.network_model.rules import normalized

    def plain(value: str) -> str:
        """Remove the resource's own project from a reference, which is stored as a full name."""
        return value.removesuffix(f"@{name.partition('@')[2]}") if "@" in name else value

    if new and name in topology.of(kind):
        raise NetworkError(f"{KINDS[kind].noun} {name} already exists", hint="use `set` to change it")
    before = {} if new else msgspec.structs.asdict(topology.find(kind, name))
    values = {key.replace("_", "-"): value for key, value in before.items()}
    for field in KINDS[kind].fields:
        option = field.flag.replace("-", "_")
        if not field.many:
            values |= {} if given[option] is None else {field.flag: given[option]}
            continue
        there = [*map(plain, values.get(field.many, ()))]
        removed = {plain(normalized(each)) for each in given.get(f"remove_{option}", ())}
        if absent := removed.difference(there):
            raise NetworkError(f"{name} has no {min(absent)!r}", hint=f"current values: {', '.join(there) or 'none'}")
        if given[option] or removed:
            values[field.many] = [
                each for each in dict.fromkeys((*there, *map(plain, given[option]))) if each not in removed
            ]
    try:
        return topology.with_one(kind, name, convert(values, described.KINDS[kind], strict=False))
    except InvalidValue as error:
        name_option_in(error)
        raise InvalidNetwork(str(error)) from None


def _entered(kind: str) -> str:
    return "plasma network" + f" {kind}" * (kind != "network")


def _editing(kind: str, *, new: bool) -> click.Command:
    def edit(settings: CloudSettings, name: str, **given: Any) -> Edit:
        return lambda topology: _edited(topology, kind, settings.qualify(name), given, new=new)

    said, verb = KINDS[kind], "create" if new else "set"
    options: list[click.Parameter] = [click.Argument(["name"])]
    for field in said.fields:
        alike: dict[str, Any] = {"metavar": field.metavar, "multiple": bool(field.many)}
        text = field.help + (" Repeatable." if new else " Adds to the list.") * bool(field.many)
        options.append(click.Option([f"--{field.flag}"], required=new and field.required, help=text, **alike))
        if field.many and not new:
            options.append(click.Option([f"--remove-{field.flag}"], help="Remove from the list.", **alike))
    text = f"Create a {said.noun}. {said.about}" if new else f"Change a {said.noun}. Omitted options are unchanged."
    epilog = examples(f"{_entered(kind)} {verb} {said.create if new else said.set}")
    return click.command(verb, params=options, help=text, epilog=epilog)(changes_networks(edit))


def commands_of(kind: str) -> list[click.Command]:
    """Build the ``create``, ``set`` and ``delete`` commands for a kind of resource."""
    example = f"{_entered(kind)} delete {KINDS[kind].create.split()[0]}"

    @click.command(help=f"Delete a {KINDS[kind].noun} that is not in use.", epilog=examples(example))
    @click.argument("name")
    @changes_networks
    def delete(settings: CloudSettings, name: str) -> Edit:
        return lambda topology: topology.without(kind, settings.qualify(name))

    return [_editing(kind, new=True), _editing(kind, new=False), delete]


def group_of(kind: str) -> click.Group:
    """Build the command group for a kind of resource, including ``list``."""

    @click.command("list", help=f"List each {KINDS[kind].noun}.", epilog=examples(f"{_entered(kind)} list -o json"))
    @project_command()
    def listing(settings: CloudSettings) -> None:
        show_kinds(settings, [kind])

    epilog = examples(f"{_entered(kind)} create {KINDS[kind].create}")
    return LazyGroup(kind, lazy={}, commands=[*commands_of(kind), listing], help=KINDS[kind].about, epilog=epilog)


def show_kinds(settings: CloudSettings, kinds: Sequence[str]) -> None:
    """Print a table for the first kind, and for each other kind that has any resources."""
    from plasmacloud.common.network_model.tables import topology_tables

    state = read_networks(settings)
    if settings.output == "table":
        tables = topology_tables(state)
        for at, shown in enumerate(tables[kind] for kind in kinds if tables[kind].rows or kind == kinds[0]):
            click.echo(nl=bool(at))
            table([column.upper() for column in shown.columns], shown.rows)
    else:
        emit({kind: state.topology.of(kind) for kind in kinds}, settings.output)
    if state.on_trial:
        say("the last change is unconfirmed: keep it with `plasma network confirm`", color="yellow")
