"""IP address allocation."""

import asyncio
import ipaddress
import itertools
import random
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from plasmacloud.client import Txn, mod_revision, put
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.nics import Nic, parse_nic
from plasmacloud.common.network_model.occupancy import Occupancy, numbers_of, state_of_vm
from plasmacloud.common.network_model.state import NetworkState, trial_key
from plasmacloud.common.network_model.topology import Network, Topology
from plasmacloud.control.partitioned_view import records_below
from plasmacloud.identity.projects import project_of

ATTEMPTS: Final = 30


class Allocation(NamedTuple):
    """An allocated address: ``segment`` goes into the VM's record, in ``txn``, which fails on a concurrent change."""

    segment: str
    txn: Txn


def holders(state: NetworkState, topology: Topology) -> Iterator[tuple[str, str]]:
    """Yield each address in use with a description of its holder. Load balancers may share an address."""
    for name, network in topology.network.items():
        yield str(network.addresses[0]), f"the subnet of {name}"
        yield str(network.gateway), f"the gateway of {name}"
        yield str(network.prober), f"the health checks of {name}"
        yield str(network.addresses[-1]), f"the broadcast address of {name}"
    yield from ((card.address, f"the VM {vm}") for vm, segment in state.segments if (card := parse_nic(segment)))
    for name, router in topology.router.items():
        if router.outside is not None:
            yield str(router.outside.ip), f"the router {name}"
            if router.outside.network.num_addresses > 2:
                yield from ((str(router.outside.network[end]), "the uplink's subnet") for end in (0, -1))
        if router.via:
            yield router.via, "the uplink's gateway"
        if router.outside6 is not None:
            yield str(router.outside6.ip), f"the router {name}"
    yield from ((port.address, f"the port {name}") for name, port in topology.port.items() if port.address)
    yield from ((each.address, f"the floating address {name}") for name, each in topology.floating.items())
    yield from ((each.address, "a load balancer") for each in topology.balancer.values())


def free_address(name: str, network: Network, taken: Container[int]) -> str:
    """Return the lowest address that is not among the integers ``taken``. Raises `NetworkError` if there is none."""
    numbers = range(int(network.addresses[0]), int(network.addresses[-1]) + 1)
    for number in itertools.filterfalse(taken.__contains__, numbers):
        return str(ipaddress.IPv4Address(number))
    raise NetworkError(
        f"all {network.addresses.num_addresses - 4} addresses of the network {name} ({network.subnet}) are taken",
        hint=f"see `plasma network show {name}`; stopped VMs keep their addresses",
    )


def unchanged(state: NetworkState) -> Txn:
    """Return a transaction that succeeds only if the topology and the address allocations are unchanged."""
    keys = (records.TOPOLOGY, records.TRIAL, records.ALLOCATION)
    return Txn().when(*(mod_revision(key) == state.written_at(key) for key in keys))


async def back_off(attempt: int) -> None:
    """Back off for a random time after ``attempt`` conflicts."""
    await asyncio.sleep(random.uniform(0, 0.02 * attempt))


def allocate(networks: NetworkState, occupancy: Occupancy, vm: str, name: str, preferred: str = "") -> Allocation:
    """Allocate a VM's address on a network, which need not be in the topology. Raises `NetworkError`.

    The VM gets the address ``preferred`` if that is free.
    """
    project, without_vms = project_of(name), NetworkState(records_below(networks.view, records.PREFIX))
    state = without_vms.of_project(project)
    network = state.topology.network.get(name)
    if network != state.confirmed.network.get(name):
        raise NetworkError(f"network {name} has an unconfirmed change", hint="run `plasma network confirm` or `revert`")
    mark = put(records.ALLOCATION, b"")
    if network is None:
        same = (mod_revision(key) == state.written_at(key) for key in (records.TOPOLOGY, trial_key(project)))
        return Allocation(name, Txn().when(*same).then(mark))
    if any(vm in each.port or vm in each.balancer for each in (state.topology, state.confirmed)):
        raise NetworkError(f"{vm} is the name of a port or a load balancer", hint="choose another name")
    own = (parse_nic(segment) for _, segment in state_of_vm(networks, vm).segments)
    card = next((card for card in own if card and card.network == name), None)
    if card is None:
        taken = numbers_of(*dict(holders(state, state.topology)), *dict(holders(state, state.confirmed)))
        taken.update(occupancy.addresses(networks, project))
        wish = ipaddress.IPv4Address(preferred) if preferred else None
        usable = wish is not None and wish in network.addresses and int(wish) not in taken
        address = preferred if usable else free_address(name, network, taken)
        card = Nic(network.backend, name, address, network.addresses.prefixlen)
    return Allocation(str(card), unchanged(state).then(mark))
