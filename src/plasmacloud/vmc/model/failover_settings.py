"""The cluster-wide failover settings. Users write them, and the controller and all hosts read them.

::

    /plasmacloud/vmc/v1/failover/lease          `LeaseSetting`  overrides each host's ``--lease``
    /plasmacloud/vmc/v1/failover/restart-delay  `RestartDelay`  see `vmc.controller.restart.rule`
    /plasmacloud/vmc/v1/failover/suspension     `Suspension`    on a lease of the store, so that it ends by itself
"""

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model.records import PREFIX

FAILOVER: Final = PREFIX + "failover/"
LEASE_KEY: Final = FAILOVER + "lease"
RESTART_DELAY_KEY: Final = FAILOVER + "restart-delay"
SUSPENSION_KEY: Final = FAILOVER + "suspension"

MIN_LEASE_S: Final = 2
MAX_LEASE_S: Final = 3600
MAX_RESTART_DELAY_S: Final = 3600
DEFAULT_RESTART_DELAY_S: Final = 15
"""This delay outlasts a replugged cable, and is about what a guest's reboot costs."""
SHARED_OUTAGE_S: Final = 60.0
"""The time that machines get to return from a shared outage. Spanning tree blocks a port for up to 50 s."""


class LeaseSetting(msgspec.Struct, frozen=True, kw_only=True):
    """The TTL of every host's lease."""

    lease_s: Annotated[int, msgspec.Meta(ge=MIN_LEASE_S, le=MAX_LEASE_S)]


class RestartDelay(msgspec.Struct, frozen=True, kw_only=True):
    """How long the VMs of a silent host wait for it after its lease has ended."""

    delay_s: Annotated[int, msgspec.Meta(ge=0, le=MAX_RESTART_DELAY_S)]

    @property
    def record(self) -> bytes:
        """The value of `RESTART_DELAY_KEY`."""
        return msgspec.json.encode(self)


class Suspension(msgspec.Struct, frozen=True, kw_only=True):
    """While this record exists, VMs stay on hosts that are unreachable. ``until_ns`` is for display only."""

    reason: str = ""
    until_ns: int = 0


class FailoverSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings in force. ``lease_s`` is 0 if each host uses its own setting."""

    lease_s: int = 0
    suspension: Suspension | None = None
    restart_delay_s: int = DEFAULT_RESTART_DELAY_S


def failover_settings_in(view: Mapping[str, KeyValue]) -> FailoverSettings:
    """Return the settings in a view of the store. An undecodable suspension still suspends."""
    lease_s, suspension, delay_s = 0, None, DEFAULT_RESTART_DELAY_S
    if lease := decode_or_none(view.get(LEASE_KEY), LeaseSetting):
        lease_s = lease.lease_s
    if SUSPENSION_KEY in view:
        suspension = decode_or_none(view[SUSPENSION_KEY], Suspension) or Suspension()
    if delay := decode_or_none(view.get(RESTART_DELAY_KEY), RestartDelay):
        delay_s = delay.delay_s
    return FailoverSettings(lease_s=lease_s, suspension=suspension, restart_delay_s=delay_s)
