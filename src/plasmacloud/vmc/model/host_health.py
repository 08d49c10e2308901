"""The health of a host as the controller sees it: its reported conditions, its agent's heartbeat and its history."""

from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import Final

import msgspec

from plasmacloud.common.network_model.nics import INTEGRATION_BRIDGE, is_on_ovn
from plasmacloud.control.conditions import UPLINK, Condition, Effect
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.model.network_names import bridge_of
from plasmacloud.vmc.model.records import PREFIX

HISTORIES: Final = PREFIX + "host-histories/"
"""The prefix of `HostHistory` records. The controller writes them, and `plasma host undrain` deletes them."""
HEARTBEAT_SOURCE: Final = "agent"
"""The source whose report is always empty, and exists while the host's agent is responsive."""

AGENT: Final = "agent"
BRIDGE: Final = "bridge"
PROBATION: Final = "probation"

PROBATION_AFTER: Final = 3
"""The number of interruptions that put a host on probation."""


class Interruption(StrEnum):
    """Why a host is out of service."""

    NONE = ""
    ABSENT = "absent"  # It has no lease.
    STARTING = "starting"  # It has restarted, and is not registered yet.
    SILENT = "silent"  # Its agent does not respond.
    UNHEALTHY = "unhealthy"


class HostHistory(msgspec.Struct, frozen=True, kw_only=True):
    """A host's recent failures. The record is deleted when the host has been stable for long enough."""

    incarnation: str
    interruptions: int = 0
    current: Interruption = Interruption.NONE
    failed_over: bool = False  # This incarnation was declared lost while it had VMs.
    failed_start: bool = False  # It could not start a VM that another host then started.
    disk_addresses: dict[str, str] = {}
    """While its agent is silent: the storage server that each guest was using when that began, by the VM's UUID."""

    def probation_reason(self, incarnation: str) -> str:
        """Return why the host is on probation if it is alive in this incarnation, or an empty string."""
        if self.failed_over and incarnation == self.incarnation:
            return "it lost contact with the cluster and returned"
        if self.interruptions >= PROBATION_AFTER:
            return "it has failed repeatedly"
        return "it failed to start a VM that another host could start" if self.failed_start else ""


def silent_agent(host: str) -> Condition:
    message = "has an agent that does not respond, so its VMs are unmanaged: check agent.log in its data directory"
    return Condition(machine=host, kind=AGENT, message=message, effect=Effect.EVACUATE, blocks_starts=True)


def probation(host: str, reason: str) -> Condition:
    message = f"is on probation, so other hosts get VMs first: {reason}"
    return Condition(
        machine=host, kind=PROBATION, message=message, effect=Effect.NOTE, command=f"plasma host undrain {host}"
    )


def bridges_used(segment: str, devices: Devices) -> set[str]:
    """Return the bridges to which a VM is attached. All OVN networks share one."""
    networks = (segment, *(nic.network for nic in devices.nics))
    return {INTEGRATION_BRIDGE if is_on_ovn(network) else bridge_of(network) for network in networks} - {""}


def affecting(conditions: Iterable[Condition], bridges: Collection[str], effect: Effect) -> list[Condition]:
    """Return the conditions that have at least this effect on a VM that uses these bridges."""
    return [
        each
        for each in conditions
        if each.effect.includes(effect) and (each.kind not in (BRIDGE, UPLINK) or each.subject in bridges)
    ]
