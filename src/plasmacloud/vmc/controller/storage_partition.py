"""Find VMs whose host is alive but cannot reach their storage server, although other hosts can. No I/O.

If the host reaches an in-sync secondary, the primary hands over, and the guest continues. Otherwise the guest cannot
even be live-migrated, because its writes never complete. It is restarted elsewhere, after the usual fence.
"""

from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import DISK_STALL, Phase


def cut_off_vms(inventory: Inventory) -> dict[str, frozenset[str]]:
    """Map each such VM to the hosts that can reach its disk. If none can, the VM is omitted: a restart cannot help."""
    reaches = {name: host.record.reaches for name, host in inventory.hosts.items() if host.ready and host.record}
    lost = {address for answers in reaches.values() for address, answered in answers.items() if not answered}
    others = {address: frozenset(host for host, answers in reaches.items() if answers.get(address)) for address in lost}
    able = {
        name: frozenset(pool.hosts).intersection(reaches)
        for name, pool in inventory.pools.items()
        if pool.hosts and not (pool.stalls or pool.full)
    }
    found = {}
    for vm in inventory.vms.values() if lost or able else ():
        owner, export = vm.owner, vm.current_export
        if owner is None or export is None or owner.phase is not Phase.RUNNING or vm.spec is None or vm.spec.paused:
            continue
        if reaches.get(owner.host, {}).get(export.address) is False and others[export.address]:
            found[vm.name] = others[export.address]
        elif (hosts := able.get(vm.spec.pool)) and owner.host not in hosts and owner.host in reaches:
            report = vm.current_report  # Without a stall, only the pool's server on that host may have failed.
            if report is not None and report.stall == DISK_STALL:
                found[vm.name] = hosts
    return found
