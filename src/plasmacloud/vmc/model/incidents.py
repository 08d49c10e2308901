"""The stored incidents: the loss of a host, and the recovery of its VMs. `vmc.tasks.incidents` derives them."""

from enum import Enum
from typing import Final

import msgspec

from plasmacloud.base import store_keys

INCIDENTS: Final = store_keys.VMC + "incident-history/v1/hosts/"
"""The prefix of `Incident` records, by their ID. The leading controller writes them."""


class RecoveryState(Enum):
    """The recovery state of a VM from a lost host."""

    MOVING = "moving"  # being placed, fenced or started
    BACK = "back"
    WAITS = "waits"  # no host can take it
    OVER = "over"  # no longer meant to run, or has exited


class Recovery(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The recovery of one VM, under the name that it had then. Timestamps are 0 until reached.

    ``why`` is the reason if the VM is waiting. ``move`` identifies the generation that took it off the host.
    """

    vm: str
    way: RecoveryState
    to: str = ""
    placed_ns: int = 0
    fenced_ns: int = 0
    back_ns: int = 0
    why: str = ""
    move: str = ""


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """The loss of a host. ``began_ns`` is when it was last seen. ``confirmed`` is who declared it dead, if anyone.

    ``ended_ns`` is when the host returned or was removed, and 0 until then.
    """

    host: str
    began_ns: int
    detected_ns: int
    returns: tuple[Recovery, ...] = ()
    restarted: bool = False
    confirmed: str = ""
    ended_ns: int = 0

    @property
    def id(self) -> str:
        """The identifier in URLs. It no longer changes once a VM has failed over."""
        return f"{self.host}-{self.detected_ns // 1_000_000}"

    @property
    def failed_over(self) -> bool:
        """Whether the controller has reassigned any of the host's VMs."""
        return any(each.placed_ns for each in self.returns)

    @property
    def what(self) -> str:
        """A short description."""
        if self.restarted:
            return f"{self.host} restarted"
        return f"{self.host} {'died' if self.failed_over else 'stopped responding'}"

    @property
    def under_way(self) -> bool:
        """Whether any VM is still recovering."""
        return any(each.way is RecoveryState.MOVING for each in self.returns)

    @property
    def back(self) -> int:
        """The number of VMs that are running again."""
        return sum(each.way is RecoveryState.BACK for each in self.returns)

    @property
    def took_ns(self) -> int:
        """The time from when the host was last seen until the last VM was back, or 0 if none is back."""
        return max((each.back_ns - self.began_ns for each in self.returns if each.back_ns), default=0)
