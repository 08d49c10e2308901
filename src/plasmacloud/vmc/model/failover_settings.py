"""The cluster-wide failover settings. Users write them, and the controller and all hosts read them.

::

    /plasmacloud/vmc/v1/failover/lease       `LeaseSetting`   overrides each host's ``--lease``
    /plasmacloud/vmc/v1/failover/suspension  `Suspension`     on a lease of the store, so that it ends by itself
"""

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model.records import PREFIX

FAILOVER: Final = PREFIX + "failover/"
LEASE_KEY: Final = FAILOVER + "lease"
SUSPENSION_KEY: Final = FAILOVER + "suspension"

MIN_LEASE_S: Final = 2
MAX_LEASE_S: Final = 3600


class LeaseSetting(msgspec.Struct, frozen=True, kw_only=True):
    """The TTL of every host's lease."""

    lease_s: Annotated[int, msgspec.Meta(ge=MIN_LEASE_S, le=MAX_LEASE_S)]


class Suspension(msgspec.Struct, frozen=True, kw_only=True):
    """While this record exists, VMs stay on hosts that are unreachable. ``until_ns`` is for display only."""

    reason: str = ""
    until_ns: int = 0


class FailoverSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings in force. ``lease_s`` is 0 if each host uses its own setting."""

    lease_s: int = 0
    suspension: Suspension | None = None


def failover_settings_in(view: Mapping[str, KeyValue]) -> FailoverSettings:
    """Return the settings in a view of the store. An undecodable lease is ignored; an undecodable suspension counts."""
    lease_s, suspension = 0, None
    if LEASE_KEY in view:
        try:
            lease_s = msgspec.json.decode(view[LEASE_KEY].value, type=LeaseSetting).lease_s
        except msgspec.MsgspecError:
            pass
    if SUSPENSION_KEY in view:
        try:
            suspension = msgspec.json.decode(view[SUSPENSION_KEY].value, type=Suspension)
        except msgspec.MsgspecError:
            suspension = Suspension()
    return FailoverSettings(lease_s=lease_s, suspension=suspension)
