"""Delay placement when hosts return together, as after a power cut, so that the first does not get every VM.

VMs that need a host wait briefly for the hosts that are still missing, and are then placed together. The failure of a
single host causes no delay, because the surviving hosts have been up for longer than the grace period.
"""

from typing import Final

from plasmacloud.vmc.model.inventory import Inventory

GRACE_S: Final = 5.0
"""The delay, counted from when the controller's host got its first lease."""
STARTING_S: Final = 30.0
"""The delay while most hosts with a lease are still starting their agents."""


def wait_s(inventory: Inventory, here_s: float) -> float:
    """Return how much longer placement should wait, or 0. ``here_s`` is the uptime of the controller's host."""
    are_ready = [host.ready for host in inventory.hosts.values() if host.lease is not None]
    left_s = (STARTING_S if 2 * sum(are_ready) < len(are_ready) else GRACE_S) - here_s
    return left_s if left_s > 0 and missing_hosts(inventory) else 0.0


def missing_hosts(inventory: Inventory) -> list[str]:
    """Return the hosts that are not ready, but may return and could then take VMs."""
    known = (host for host in inventory.hosts.values() if host.record is not None)
    return [host.name for host in known if not (host.ready or host.drained or host.confirmed_dead)]
