"""VMs whose host lives, and does not reach the server of their disk although other hosts do. Pure.

Such a guest cannot migrate, since its writes do not end. It is started anew elsewhere, behind the usual fence.
"""

from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import Phase


def cut_off_vms(inventory: Inventory) -> dict[str, frozenset[str]]:
    """For each, the hosts that reach its disk. None while nobody does: a restart would not help."""
    reaches = {name: host.record.reaches for name, host in inventory.hosts.items() if host.ready and host.record}
    lost = {address for answers in reaches.values() for address, answered in answers.items() if not answered}
    others = {address: frozenset(host for host, answers in reaches.items() if answers.get(address)) for address in lost}
    found = {}
    for vm in inventory.vms.values() if lost else ():
        owner, export = vm.owner, vm.current_export
        if owner is None or export is None or owner.phase is not Phase.RUNNING or vm.spec is None or vm.spec.paused:
            continue
        if reaches.get(owner.host, {}).get(export.address) is False and others[export.address]:
            found[vm.name] = others[export.address]
    return found
