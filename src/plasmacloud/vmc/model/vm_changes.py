"""Finds the VMs that have changed between two inventories, for sums that are kept from one request to the next."""

import operator
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from plasmacloud.control.tracked_dict import changed_keys
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import Owner, VmSpec
from plasmacloud.vmc.model.storage_records import Copies


class _Records(NamedTuple):
    """The records that decide which resources a VM takes."""

    spec: VmSpec
    owner: Owner | None
    copies: Copies | None


class VmChanges:
    """Follows inventories, which may come in any order and from any reader."""

    def __init__(self) -> None:
        self._inventory = Inventory(hosts={}, pools={}, vms={})
        self._copies: Mapping[str, Copies] = {}
        self._records: dict[str, _Records] = {}
        self._pending: set[str] = set()
        self._users: dict[str, set[str]] = {}  # the VMs by the name of their disk

    def advance(self, inventory: Inventory, copies: Mapping[str, Copies]) -> Iterator[str]:
        """Yield the VMs whose spec, owner or disk record has been replaced, or that the last caller did not finish.

        If the size of an image has changed, all VMs are yielded, because disks take their sizes from images.
        """
        if _image_bytes(inventory) != _image_bytes(self._inventory):
            self._pending.update(self._records)
        names = changed_keys(self._inventory.vms, inventory.vms)
        for disk in changed_keys(self._copies, copies):
            names.update(self._users.get(disk, ()))
        self._inventory, self._copies = inventory, copies
        for name in names:
            old, vm = self._records.get(name), inventory.vms.get(name)
            new = _Records(vm.spec, vm.owner, copies.get(vm.spec.disk)) if vm and vm.spec else None
            if not (old and new and all(map(operator.is_, old, new))):
                self._pending.add(name)
                self._replace(name, new)
        for name in list(self._pending):
            yield name
            self._pending.remove(name)

    def _replace(self, name: str, new: _Records | None) -> None:
        if old := self._records.pop(name, None):
            self._users[old.spec.disk].remove(name)
            if not self._users[old.spec.disk]:
                del self._users[old.spec.disk]
        if new:
            self._records[name] = new
            self._users.setdefault(new.spec.disk, set()).add(name)


def _image_bytes(inventory: Inventory) -> dict[str, Mapping[str, int]]:
    return {name: pool.image_bytes for name, pool in inventory.pools.items()}
