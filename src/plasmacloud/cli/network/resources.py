"""``create``, ``set``, ``delete`` and ``list`` for networks, routers, groups, floating addresses, balancers and ports.

Options are the fields of `plasmacloud.common.network_model.topology`, so files, the API and commands mean the same.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.network.changes import Edit, changes_networks

if TYPE_CHECKING:
    from plasmacloud.common.network_model.topology import Topology


class Field(NamedTuple):
    """``many``: the name of the list that it adds to; empty: it is one value."""

    flag: str
    metavar: str
    help: str
    required: bool = False
    many: str = ""


class Kind(NamedTuple):
    """``create``, ``set``: arguments, as examples."""

    noun: str
    about: str
    create: str
    set: str
    fields: Sequence[Field]


_MEMBER: Final = Field("member", "VM", "A VM or port, which need not be there yet.", many="members")
KINDS: Final = {
    "network": Kind(
        "network",
        "VMs join it with --network NAME, and get their addresses by DHCP.",
        "lan --subnet 10.0.0.0/24",
        "lan --dns 192.0.2.53",
        (
            Field("subnet", "CIDR", "Its addresses; the first and the last are kept.", required=True),
            Field("backend", "ovn|socket", "Without it: ovn if a host runs that."),
            Field("dns", "ADDRESS", "A name server for names that are not of VMs.", many="dns"),
            Field("mtu", "BYTES", "58 less than between the hosts; without it: 1442."),
        ),
    ),
    "router": Kind(
        "router",
        "Join networks, and lead them outside with NAT.",
        "gw --network lan --address 192.0.2.10/24",
        "gw --network db --via 192.0.2.1",
        (
            Field("network", "NAME", "A network that it serves.", required=True, many="networks"),
            Field("address", "ADDRESS/LENGTH", "Its own outside, which VMs share."),
            Field("via", "ADDRESS", "The next router outside."),
            Field("uplink", "NAME", "As hosts name it; without it: public."),
        ),
    ),
    "group": Kind(
        "security group",
        "Let VMs have only the connections that rules allow.",
        "web --member web1 --allow tcp/22 --allow icmp",
        "web --allow 'tcp/443 from 10.0.0.0/8'",
        (
            _MEMBER,
            Field(
                "allow", "RULE", "tcp/443, udp/10-20, icmp or any; then perhaps: from CIDR|GROUP|NETWORK.", many="allow"
            ),
            Field("allow-out", "RULE", "The same with: to …  A new group without one has: any.", many="allow-out"),
        ),
    ),
    "floating": Kind(
        "floating address",
        "Give a VM an address outside.",
        "www --address 192.0.2.20 --to web1",
        "www --to web2",
        (
            Field("address", "ADDRESS", "On a router's uplink.", required=True),
            Field("to", "VM", "Or a port.", required=True),
        ),
    ),
    "balancer": Kind(
        "load balancer",
        "Share connections among the VMs that answer.",
        "shop --address 192.0.2.30 --port 443",
        "shop --member web2 --remove-member web1",
        (
            Field("address", "ADDRESS", "On a router's uplink, or in one of its networks.", required=True),
            Field("port", "PORT", "For clients.", required=True),
            _MEMBER,
            Field("member-port", "PORT", "Where members listen, if not on the same."),
            Field("protocol", "tcp|udp", "Without it: tcp."),
        ),
    ),
    "port": Kind(
        "port",
        "Put a container, or a host itself, on a network.",
        "box --network lan --host h1",
        "box --host h2",
        (
            Field("network", "NAME", "One of OVN.", required=True),
            Field("host", "NAME", "Where its interface is.", required=True),
            Field("address", "ADDRESS", "Without it: the lowest that is free."),
        ),
    ),
}


def _edited(topology: "Topology", kind: str, name: str, given: dict[str, Any], *, new: bool) -> "Topology":
    import msgspec

    from plasmacloud.common.network_model import topology as described
    from plasmacloud.common.network_model.errors import InvalidNetwork, NetworkError
    from plasmacloud.common.network_model.rules import normalized

    if new and name in topology.of(kind):
        raise NetworkError(f"there is a {KINDS[kind].noun} {name} already", hint="`set` changes it")
    before = {} if new else msgspec.structs.asdict(topology.find(kind, name))
    values = {key.replace("_", "-"): value for key, value in before.items()}
    for field in KINDS[kind].fields:
        option = field.flag.replace("-", "_")
        if not field.many:
            values |= {} if given[option] is None else {field.flag: given[option]}
            continue
        there, removed = values.get(field.many, ()), {*map(normalized, given.get(f"remove_{option}", ()))}
        if absent := removed.difference(there):
            raise NetworkError(f"{name} has no {min(absent)!r}", hint=f"it has: {', '.join(there) or 'nothing'}")
        if given[option] or removed:
            values[field.many] = [each for each in dict.fromkeys((*there, *given[option])) if each not in removed]
    try:
        return topology.with_one(kind, name, msgspec.convert(values, described.KINDS[kind], strict=False))
    except msgspec.ValidationError as error:
        what, _, where = str(error).partition(" - at `$.")
        raise InvalidNetwork(f"--{where.rstrip('`')}: {what}", hint="see --help") from None


def _entered(kind: str) -> str:
    return "plasma network" + f" {kind}" * (kind != "network")


def _editing(kind: str, *, new: bool) -> click.Command:
    def edit(name: str, **given: Any) -> Edit:
        return lambda topology: _edited(topology, kind, name, given, new=new)

    said, verb = KINDS[kind], "create" if new else "set"
    options: list[click.Parameter] = [click.Argument(["name"])]
    for field in said.fields:
        alike: dict[str, Any] = {"metavar": field.metavar, "multiple": bool(field.many)}
        text = field.help + (" Repeatable." if new else " Adds one.") * bool(field.many)
        options.append(click.Option([f"--{field.flag}"], required=new and field.required, help=text, **alike))
        if field.many and not new:
            options.append(click.Option([f"--remove-{field.flag}"], help="Takes one away.", **alike))
    text = f"Make a {said.noun}. {said.about}" if new else f"Change a {said.noun}. What is not named stays."
    epilog = examples(f"{_entered(kind)} {verb} {said.create if new else said.set}")
    return click.command(verb, params=options, help=text, epilog=epilog)(changes_networks(edit))


def commands_of(kind: str) -> list[click.Command]:
    """``create``, ``set`` and ``delete``."""
    example = f"{_entered(kind)} delete {KINDS[kind].create.split()[0]}"

    @click.command(help=f"Delete a {KINDS[kind].noun} that nothing needs.", epilog=examples(example))
    @click.argument("name")
    @changes_networks
    def delete(name: str) -> Edit:
        return lambda topology: topology.without(kind, name)

    return [_editing(kind, new=True), _editing(kind, new=False), delete]


def group_of(kind: str) -> click.Group:
    """With ``list``."""

    @click.command("list", help="List them.", epilog=examples(f"{_entered(kind)} list -o json"))
    @cluster_command
    def listing(settings: Settings) -> None:
        show_kinds(settings, [kind])

    epilog = examples(f"{_entered(kind)} create {KINDS[kind].create}")
    return LazyGroup(kind, lazy={}, commands=[*commands_of(kind), listing], help=KINDS[kind].about, epilog=epilog)


def show_kinds(settings: Settings, kinds: Sequence[str]) -> None:
    """A table for the first, and for each other one that there is something of."""
    import msgspec

    from plasmacloud.common.network_model.state import read_state
    from plasmacloud.common.network_model.tables import topology_tables

    state = settings.run(read_state)
    if settings.output == "table":
        tables = topology_tables(state)
        for at, shown in enumerate(tables[kind] for kind in kinds if tables[kind].rows or kind == kinds[0]):
            click.echo(nl=bool(at))
            table([column.upper() for column in shown.columns], shown.rows)
    else:
        plain = msgspec.json.decode(msgspec.json.encode({kind: state.topology.of(kind) for kind in kinds}))
        emit(plain, settings.output)
    if state.on_trial:
        say("the last change is on trial: `plasma network confirm` keeps it", color="yellow")
