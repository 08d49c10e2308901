"""The addresses and networks that VMs occupy, kept up to date so that an allocation need not decode every VM."""

import contextlib
from collections.abc import Collection, Mapping
from ipaddress import IPv4Address
from typing import Final

from plasmacloud.client import KeyValue
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.control.partitioned_view import records_below
from plasmacloud.control.tally import Tally
from plasmacloud.control.tracked_dict import changed_keys
from plasmacloud.identity.projects import project_of

_PREFIXES: Final = (records.VMS, records.OWNERS)


class Occupancy:
    """Sums over the records of all VMs. An answer is valid only until the next call."""

    def __init__(self) -> None:
        self._seen: dict[str, Mapping[str, KeyValue]] = {prefix: {} for prefix in _PREFIXES}
        self._addresses, self._unaddressed = Tally[int](), Tally[str]()

    def addresses(self, state: NetworkState, project: str) -> Collection[int]:
        """Return the IPv4 addresses that VMs have in a project's networks, for their current or their next start."""
        self._update(state)
        return self._addresses.sums(project).keys()

    def unaddressed_networks(self, state: NetworkState, project: str) -> Collection[str]:
        """Return the networks of a project on which a VM has a NIC without an address."""
        self._update(state)
        return self._unaddressed.sums(project).keys()

    def _update(self, state: NetworkState) -> None:
        now = {prefix: records_below(state.view, prefix) for prefix in _PREFIXES}
        names = {key.removeprefix(it) for it in _PREFIXES for key in changed_keys(self._seen[it], now[it])}
        for name in names:
            own = state_of_vm(state, name)
            cards = filter(None, (parse_nic(segment) for _, segment in own.segments))
            self._addresses.set(name, {(project_of(it.network), n): 1 for it in cards for n in numbers_of(it.address)})
            self._unaddressed.set(name, {(project_of(network), network): 1 for _, network in own.unaddressed})
        self._seen = now


def state_of_vm(state: NetworkState, vm: str) -> NetworkState:
    """Return a state that has only the records of one VM."""
    return NetworkState({prefix + vm: state.view[prefix + vm] for prefix in _PREFIXES if prefix + vm in state.view})


def numbers_of(*addresses: str) -> set[int]:
    """Return the IPv4 addresses among these texts as integers."""
    numbers = set()
    for address in addresses:
        with contextlib.suppress(ValueError):
            numbers.add(int(IPv4Address(address)))
    return numbers
