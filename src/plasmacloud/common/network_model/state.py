"""A view of all network records in the store at one revision."""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from statistics import mode
from typing import Final, NamedTuple, TypeVar

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, KeyValue, RangeResult, Txn, get
from plasmacloud.common.network_model import nics, records
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.records import Central, Host, HostStatus, PathReport, VmSummary
from plasmacloud.common.network_model.rules import ANYWHERE, ANYWHERE6, LINK_LOCAL, Direction, Rule
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.control.partitioned_view import records_below
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.identity.records import DEFAULT_PROJECT

T = TypeVar("T")
WANTED: Final = (records.TOPOLOGY, records.TRIAL, records.HOSTS, records.MOVING, records.VMS, records.OWNERS)
"""The keys from which OVN's northbound database is derived."""
_WHOLE: Final = (records.PREFIX, records.VMS, records.OWNERS)
_Reader = Callable[..., Awaitable[Mapping[str, KeyValue]]]
_READERS: Final[dict[Client, _Reader]] = {}


class Member(NamedTuple):
    """A VM or port on a network.

    ``hosts``: its current host and, during a migration, the target. ``moved``: it may have connections that were opened
    before it arrived on its host. A shared address has no MAC address and no interface. Its ``claimants`` are those of
    its members that are on its network, and it has their hosts.
    """

    network: str
    address: str
    mac: str
    interface: str
    hosts: tuple[str, ...]
    moved: bool = False
    address6: str = ""
    claimants: tuple[str, ...] = ()
    limit_mbit: int = 0

    @property
    def is_shared(self) -> bool:
        return not self.interface


class NetworkState:
    """Lazily decoded network records. ``proposed`` overrides the stored topology, to evaluate a change."""

    def __init__(self, view: Mapping[str, KeyValue], proposed: Topology | None = None) -> None:
        self.view = view
        self._proposed = proposed

    @cached_property
    def confirmed(self) -> Topology:
        """The confirmed topology. Raises `NetworkError` if it cannot be decoded."""
        return self._one(records.TOPOLOGY, Topology)

    @cached_property
    def topology(self) -> Topology:
        """The topology in effect, including an unconfirmed change. Raises `NetworkError` if it cannot be decoded."""
        if self._proposed is not None:
            return self._proposed
        topology = self.confirmed
        for project in self.trials:
            topology = topology.with_project(project, self._one(trial_key(project), Topology))
        return topology

    @cached_property
    def trials(self) -> list[str]:
        """The projects whose last change is awaiting confirmation."""
        return sorted(project_of(key) for key in records_below(self.view, records.TRIAL))

    @property
    def on_trial(self) -> bool:
        """Whether the last change of any project is awaiting confirmation."""
        return bool(self.trials)

    def of_project(self, project: str) -> "NetworkState":
        """Return one project's address space: its resources, and the VMs on its networks."""
        return _ProjectState(self, project)

    def with_topology(self, proposed: Topology) -> "NetworkState":
        """Return the state as it would be with another topology."""
        return NetworkState(self.view, proposed)

    def address_spaces(self) -> list["NetworkState"]:
        """Return the state of each project that has resources."""
        return [self.of_project(project) for project in sorted(self.topology.projects)]

    @cached_property
    def central(self) -> Central:
        """The hosts that run OVN's databases. Raises `NetworkError` if the record cannot be decoded."""
        return self._one(records.CENTRAL, Central)

    @cached_property
    def hosts(self) -> dict[str, Host]:
        """All registered OVN hosts, alive or not."""
        return dict(self._all(records.HOSTS, Host))

    @cached_property
    def statuses(self) -> dict[str, HostStatus]:
        """The reports of the live hosts."""
        return dict(self._all(records.STATUS, HostStatus))

    @cached_property
    def paths(self) -> dict[str, PathReport]:
        """The results of the live hosts' probes."""
        return dict(self._all(records.PATHS, PathReport))

    @cached_property
    def moving(self) -> set[str]:
        """The interfaces whose tracked connections are being handed over to another host."""
        return {key.split("/")[-2] for key in self.view if key.startswith(records.MOVING)}

    def name_servers(self, network: str) -> tuple[str, ...]:
        """Return the servers that resolve a network's other names than those of VMs.

        A network without its own uses those of another network on its router. Failing that, it uses those of most
        hosts, if its router has a way out and their addresses do not belong to its own networks.
        """
        topology = self.topology
        for each in (network, *topology.reachable_from(network)):
            if servers := topology.network[each].dns:
                return servers
        router = topology.router.get(topology.router_of(network))
        if router is None or not router.via:
            return ()
        subnets = [topology.network[each].addresses for each in router.networks]
        return tuple(it for it in self._usual_name_servers if not any(IPv4Address(it) in each for each in subnets))

    @cached_property
    def _usual_name_servers(self) -> tuple[str, ...]:
        return mode(sorted(host.name_servers for host in self.hosts.values() if host.name_servers) or [()])

    @cached_property
    def vms(self) -> dict[str, VmSummary]:
        """The VMs' desired state, from their specs."""
        return dict(self._all(records.VMS, VmSummary))

    @cached_property
    def _placed(self) -> dict[str, VmSummary]:
        """The state that placed VMs were started with, from their owner records."""
        return {name: owner for name, owner in self._all(records.OWNERS, VmSummary) if owner.host}

    @cached_property
    def segments(self) -> list[tuple[str, str]]:
        """(VM, segment) pairs for both the current and the next start of each VM."""
        return sorted({(name, vm.segment) for name, vm in (*self.vms.items(), *self._placed.items()) if vm.segment})

    @cached_property
    def unaddressed(self) -> list[tuple[str, str]]:
        """(VM, network) pairs for the NICs that are on a VM network without an address of its subnet."""
        further = ((name, nic.network) for name, vm in self.vms.items() if not vm.deleted for nic in vm.devices.nics)
        return sorted({(vm, name) for vm, name in (*self.segments, *further) if name != "user" and ":" not in name})

    @cached_property
    def implicit_networks(self) -> dict[str, list[str]]:
        """The VMs on each network that nobody has created, and that exists only because they use it."""
        users: dict[str, list[str]] = {}
        for vm, network in self.unaddressed:
            if network not in self.topology.network:
                users.setdefault(network, []).append(vm)
        return users

    @cached_property
    def members(self) -> dict[str, Member]:
        """The VMs, ports and shared addresses on all topology networks."""
        attached = {
            name: it._replace(address6=self.topology.address6(it.network, it.address))
            for name, it in self._attached().items()
        }
        shared = {}
        for name, port in self.topology.port.items():
            if port.is_shared:
                claimants = tuple(it for it in port.members if it in attached and attached[it].network == port.network)
                hosts = tuple(sorted({host for it in claimants for host in attached[it].hosts}))
                shared[name] = Member(port.network, port.address, "", "", hosts, claimants=claimants)
        return shared | attached

    def shared_addresses(self, names: Iterable[str]) -> list[str]:
        """Return the shared addresses that any of these VMs and ports may claim."""
        return sorted({address for name in names for address in self._claimable.get(name, ())})

    @cached_property
    def _claimable(self) -> dict[str, list[str]]:
        addresses: dict[str, list[str]] = {}
        for member in self.members.values():
            for name in member.claimants:
                addresses.setdefault(name, []).append(member.address)
        return addresses

    def _attached(self) -> dict[str, Member]:
        found = {
            name: Member(it.network, it.address, nics.derived_mac(it.address), nics.port_interface(name), (it.host,))
            for name, it in self.topology.port.items()
            if not it.is_shared
        }
        for name, vm in (self.vms | self._placed).items():
            if name in self.vms and self.vms[name].deleted:
                continue  # It has left its security groups, so it is disconnected even before it is powered off.
            if (card := nics.parse_nic(vm.segment)) and card.network in self.topology.network:
                moves = vm.phase == "migrating"
                hosts = tuple(filter(None, (vm.host, vm.next_host if moves else "")))
                mac, interface = nics.mac_address(vm.uuid), nics.vm_interface(vm.uuid)
                moved = 0 < vm.generation <= vm.next_generation
                limit = self.vms.get(name, vm).devices.net_limit_mbit
                found[name] = Member(card.network, card.address, mac, interface, hosts, moved, limit_mbit=limit)
        return found

    @cached_property
    def revision(self) -> int:
        """The revision of the last write that OVN must apply."""
        keys = [records.TOPOLOGY, *map(trial_key, self.trials), *(records.HOSTS + host for host in self.hosts)]
        for vm, segment in self.segments:
            if nics.is_on_ovn(segment):
                keys += [records.VMS + vm, records.OWNERS + vm]
        return max(map(self.written_at, keys))

    def written_at(self, key: str) -> int:
        """Return a key's modification revision, or 0 if it does not exist."""
        return self.view[key].mod_revision if key in self.view else 0

    def peers(self, rule: Rule) -> list[IPv4Network]:
        """Return the IPv4 subnets that a rule's peer stands for."""
        if not isinstance(rule.peer, str):
            return [rule.peer] if isinstance(rule.peer, IPv4Network) else []
        if rule.peer in self.topology.network:
            return [self.topology.network[rule.peer].addresses]
        members = self.topology.group[rule.peer].members
        own = (self.members[name].address for name in members if name in self.members)
        return [*map(IPv4Network, (*own, *self.shared_addresses(members)))]

    def peers6(self, rule: Rule, direction: Direction) -> list[IPv6Network]:
        """Return the IPv6 subnets that a rule's peer stands for in one project's state.

        No NAT hides an IPv6 address, so an inbound rule admits external sources only if it names them.
        """
        subnets = self.topology.subnets6
        if rule.peer == ANYWHERE:
            return [LINK_LOCAL, *sorted(subnets.values())] if direction == "from" else [ANYWHERE6]
        if not isinstance(rule.peer, str):
            return [rule.peer] if isinstance(rule.peer, IPv6Network) else []
        if rule.peer in self.topology.network:
            return [subnets[rule.peer]] if rule.peer in subnets else []
        members = (self.members[name] for name in self.topology.group[rule.peer].members if name in self.members)
        return [IPv6Network(member.address6) for member in members if member.address6]

    def behind(self, address: str, names: Iterable[str]) -> tuple[str, dict[str, Member]]:
        """Return the router that serves a floating or load-balancer address, and which of ``names`` it can reach."""
        there = {name: self.members[name] for name in names if name in self.members}
        routers = {name: self.topology.router_of(member.network) for name, member in there.items()}
        for router in sorted(set(routers.values()) - {""}):
            if self.topology.serves(router, address):
                return router, {name: member for name, member in there.items() if routers[name] == router}
        return "", {}

    def _one(self, key: str, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(self.view[key].value if key in self.view else b"{}", type=kind)
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise NetworkError(
                f"{key} cannot be read: {error}", hint="it may have been written by a newer version"
            ) from None

    def _all(self, prefix: str, kind: type[T]) -> Iterator[tuple[str, T]]:
        for key, kv in records_below(self.view, prefix).items():
            if (record := decode_or_none(kv, kind)) is not None:
                yield key.removeprefix(prefix), record


class _ProjectState(NetworkState):
    """The part of a state that `NetworkState.of_project` returns. It shares the decoded records of the whole."""

    def __init__(self, whole: NetworkState, project: str, proposed: Topology | None = None) -> None:
        super().__init__(whole.view)
        self._whole, self._project = whole, project
        self.confirmed = whole.confirmed.of_project(project)
        self.topology = whole.topology.of_project(project) if proposed is None else proposed
        self.trials = [each for each in whole.trials if each == project]
        self.hosts, self.vms, self._placed = whole.hosts, whole.vms, whole._placed
        self.statuses, self.moving = whole.statuses, whole.moving
        self.segments = [(vm, segment) for vm, segment in whole.segments if _project_of_segment(segment) == project]

    def with_topology(self, proposed: Topology) -> NetworkState:
        return _ProjectState(self._whole, self._project, proposed)


def _project_of_segment(segment: str) -> str:
    return project_of(card.network if (card := nics.parse_nic(segment)) else segment)


def trial_key(project: str = DEFAULT_PROJECT) -> str:
    """Return the key of a project's unconfirmed change."""
    return qualify(records.TRIAL, project)


@contextlib.contextmanager
def reading_with(client: Client, read: _Reader) -> Iterator[None]:
    """Let ``read(client, *prefixes)`` supply the whole state during the block. It must be linearizable."""
    _READERS[client] = read
    try:
        yield
    finally:
        del _READERS[client]


async def read_state(client: Client, *prefixes: str) -> NetworkState:
    """Read the network state linearizably, optionally limited to ``prefixes``."""
    if not prefixes and client in _READERS:
        return NetworkState(await _READERS[client](client, *_WHOLE))
    reads = [get(prefix, prefix=True) for prefix in prefixes or _WHOLE]
    results = [each for each in (await client.txn(Txn().then(*reads))).responses if isinstance(each, RangeResult)]
    return NetworkState({kv.key.decode(errors="surrogateescape"): kv for result in results for kv in result})
