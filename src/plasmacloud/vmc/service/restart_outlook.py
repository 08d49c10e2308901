"""How soon the VMs of a host would restart after a power cut, by the controller's own restart rule. No I/O."""

import math
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

import msgspec

from plasmacloud.vmc.controller.restart.absences import unexplained_absences
from plasmacloud.vmc.controller.restart.rule import power_cut_wait_s
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.service.machine_loss import join_names

_DEFAULT_LEASE_S: Final = 3
_START_S: Final = 0.7
"""The usual time to fence a disk and start QEMU. The guest's own boot follows."""


class RestartOutlook(msgspec.Struct, frozen=True, kw_only=True):
    """The time from a power cut until a host's VMs boot elsewhere.

    ``links`` names the host's independent NICs that work. ``with_second_link_s`` is null unless one more would help.
    """

    after_s: int
    links: tuple[str, ...] = ()
    with_second_link_s: int | None = None

    @property
    def clause(self) -> str:
        """What follows "its VMs" in a sentence."""
        gain = f"; a second link would shorten that to {self.with_second_link_s} s" if self.with_second_link_s else ""
        return f"would restart about {self.after_s} s after a power cut{gain}"


def restart_outlook(inventory: Inventory, name: str) -> RestartOutlook | None:
    """Return the outlook of a live host, provided that failover is not suspended and that its VMs fit elsewhere."""
    host, settings = inventory.hosts.get(name), inventory.failover_times
    if host is None or host.record is None or host.lease is None:
        return None
    lease_s = settings.lease_s or (host.record.setup.lease_s if host.record.setup else _DEFAULT_LEASE_S)
    is_alone = not unexplained_absences(inventory)
    links = host.record.links
    # Any other host may be the controller's, and it needs this host's beacons as its second witness.
    segments = {each.record.links.segment for each in inventory.hosts.values() if each.ready and each.record}
    is_witnessed = links.are_redundant and segments == {links.segment} != {""} and not host.agent_is_silent
    now_s, best_s = (
        math.ceil(lease_s + power_cut_wait_s(settings, has_redundant_links=each, is_alone=is_alone) + _START_S)
        for each in (is_witnessed, is_witnessed or not links.are_redundant)
    )
    return RestartOutlook(after_s=now_s, links=links.nics, with_second_link_s=best_s if best_s < now_s else None)


def describe_restarts(outlooks: Mapping[str, RestartOutlook | None]) -> list[str]:
    """Return one sentence for each group of hosts with the same outlook, without a full stop."""
    groups = defaultdict(list)
    for host, outlook in outlooks.items():
        if outlook is not None:
            groups[outlook.clause].append(host)
    return [f"VMs of {join_names(hosts)} {clause}" for clause, hosts in groups.items()]
