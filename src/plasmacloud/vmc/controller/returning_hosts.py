"""Hosts that come back together, after a power cut or when all were stopped: the first one must not get every VM.

VMs that need a host then wait for a moment for the hosts that are still missing, and are placed together. A host that
dies alone holds up nobody: those that are alive have been there for longer.
"""

from typing import Final

from plasmacloud.vmc.model.inventory import Inventory

GRACE_S: Final = 5.0
"""For how long at most, from when the controller's host had its first lease."""


def wait_s(inventory: Inventory, here_s: float) -> float:
    """How much longer; 0: all are there, or too late. ``here_s``: for how long the controller's host has been back."""
    left_s = GRACE_S - here_s
    return left_s if left_s > 0 and missing_hosts(inventory) else 0.0


def missing_hosts(inventory: Inventory) -> list[str]:
    """Hosts that could take VMs if they were there, and may come back."""
    known = (host for host in inventory.hosts.values() if host.record is not None)
    return [host.name for host in known if not (host.ready or host.closed or host.confirmed_dead)]
