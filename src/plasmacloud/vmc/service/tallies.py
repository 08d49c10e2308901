"""The sums over all VMs that a process keeps between requests, so that a request for one VM need not visit the others.

A sum is brought up to the records of the request at each use. So it decides exactly as a fresh one would, and the
transaction that checks those records also covers the sum.
"""

import weakref
from collections.abc import Container, Mapping
from typing import TYPE_CHECKING, Final

from plasmacloud.common.network_model.nics import mac_address
from plasmacloud.common.network_model.occupancy import Occupancy
from plasmacloud.control.tally import Tally
from plasmacloud.control.tracked_dict import changed_keys
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.quotas import UsageTally
from plasmacloud.vmc.service.disk_tally import DiskTally

if TYPE_CHECKING:
    from plasmacloud.client import Client


class Tallies:
    """The sums of one client."""

    def __init__(self) -> None:
        self.disks, self.usage, self.networks = DiskTally(), UsageTally(), Occupancy()
        self._vms: Mapping[str, Vm] = {}
        self._macs = Tally[str]()

    def mac_addresses(self, inventory: Inventory) -> Container[str]:
        """Return the MAC addresses that follow from the UUIDs of all VMs. They are valid until the next call."""
        for name in changed_keys(self._vms, inventory.vms):
            vm = inventory.vms.get(name)
            self._macs.set(name, {("", mac_address(vm.spec.uuid)): 1} if vm and vm.spec else {})
        self._vms = inventory.vms
        return self._macs.sums("")


_TALLIES: Final["weakref.WeakKeyDictionary[Client, Tallies]"] = weakref.WeakKeyDictionary()


def tallies_of(client: "Client") -> Tallies:
    return _TALLIES.get(client) or _TALLIES.setdefault(client, Tallies())
