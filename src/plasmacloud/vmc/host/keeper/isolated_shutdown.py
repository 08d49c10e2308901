"""Shuts down the guests of a stopping host that has lost the network, as when the switch is not on the UPS.

Such a guest has neither a lease nor grants, so its VM may already run elsewhere, and its writes wait for a secondary
replica that is out of reach. If its primary replica still answers, the guest runs once more, but in isolation:

1. The keeper gives the guest up: from now on, nothing else resumes it or connects it to another server.
2. The primary fails the writes that it holds, so that QEMU can complete the pause and disconnect all NICs.
3. The primary records durably that it is *ahead* of its secondaries, and acknowledges writes without them.
4. The keeper resumes the guest once, and presses its power button.

This cannot give a disk two writers, because the guest is no longer an instance that anybody can observe. It has no
network, and a guest with a host device is never isolated. Its writes reach one replica, which cannot take over from
another, and which no other guest can open before this one is fenced. They take effect only if that server is still the
primary when the store returns. It then drops its secondaries before it does anything else, and as that commit competes
with a takeover for the same record, only one of them happens. After a takeover, the replica is overwritten like that of
any former primary, and the VM has lost its power at the moment of the pause, as it would have without all this.

A guest whose primary is on another machine, in Ceph or in a shared directory cannot write at all. It is never given up,
because it can still shut down if the network returns in time. Nor is a guest in the switchover of a migration, because
its target may have its memory.
"""

from collections.abc import Callable, Iterable
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.host.keeper.grant_holder import GrantHolder
from plasmacloud.vmc.host.keeper.guest_process import Guest, Isolation
from plasmacloud.vmc.host.keeper.lease_guard import LeaseGuard
from plasmacloud.vmc.model.grants import Ending

_STALL_S: Final = 3.0
"""How long the guest may still get grants, which would let it shut down with its network and all its replicas."""

log = get_logger("keeper")


class IsolatedShutdowns:
    """The keeper's side of the four steps. ``thaw`` lets a frozen QEMU complete its pause, under the guard's watch."""

    def __init__(self, guard: LeaseGuard, grants: GrantHolder, thaw: Callable[[Guest], None]) -> None:
        self._guard, self._grants, self._thaw = guard, grants, thaw
        self._stalled_s: dict[Guest, float] = {}

    def advance(self, guests: Iterable[Guest], now_s: float, timeout_s: Callable[[Guest], float]) -> None:
        """Take the next step for each guest. Call this repeatedly once the host's drain has been given up."""
        endings = {}
        for guest in guests:
            answer = self._grants.endings.get(guest.instance)
            if guest.isolation is Isolation.NONE and self._has_stalled(guest, now_s):
                endings[guest.instance] = Ending.OFFER
                if answer is Ending.OFFER:
                    log.warning("guest has no lease; disconnecting it for its shutdown", vm=guest.vm)
                    guest.isolate(now_s, timeout_s(guest))
            if guest.isolation is Isolation.BEGUN:
                endings[guest.instance] = Ending.FAIL_WRITES
                if answer is Ending.FAIL_WRITES:  # Until then, QEMU could not confirm the pause.
                    self._thaw(guest)
            elif guest.isolation is Isolation.DISCONNECTED:
                endings[guest.instance] = Ending.WRITE_ALONE
                if answer is Ending.WRITE_ALONE:
                    self._guard.set_stopped(guest.vm)
                    guest.run_isolated()
        self._grants.wanted_endings = endings

    def _has_stalled(self, guest: Guest, now_s: float) -> bool:
        if self._guard.may_run or not guest.may_be_isolated:
            self._stalled_s.pop(guest, None)
            return False
        return now_s >= self._stalled_s.setdefault(guest, now_s) + _STALL_S
