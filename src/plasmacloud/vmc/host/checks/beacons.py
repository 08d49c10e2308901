"""Beacons: Ethernet broadcasts with which a host shows that it lives when its IP traffic does not. No I/O.

They are the second witness of the restart rule. A firewall can drop or refuse every probe of a healthy host, and a
restart of its networking silences all its links. But no IP firewall filters these frames, and they need no address or
route. A host sends *distress* beacons while it lacks its lease, and from the moment at which one of its interfaces is
taken down, over those that are left. A machine that dies sends none, so its last beacon is a routine one.

Routine beacons prove that a distress beacon would have arrived. They are not authenticated. A forged distress beacon
costs the restart delay, and a forged routine one can at most remove this witness.
"""

import math
import struct
from collections.abc import Collection
from typing import Final

from plasmacloud.vmc.controller.restart.absences import LastBeacon

TICK_S: Final = 0.2
_ROUTINE_S: Final = 2.0
_RECENT_S: Final = 3.5 * _ROUTINE_S
_RECONFIGURING_S: Final = 5.0
"""A host that still has a link this long after it has lost another one has withdrawn the latter from its record."""
_MAX_SENDERS: Final = 1000
_MAGIC: Final = b"PCB1"
_FORMAT: Final = struct.Struct("!4s?41p")  # This fills the smallest Ethernet frame.


class Beacons:
    """What one incarnation of a host sends and has heard. One thread feeds it, and others may read it."""

    def __init__(self, incarnation: str) -> None:
        self.interfaces: Collection[int] = ()
        """The numbers of the interfaces on which to send."""
        self.watched: Collection[int] = ()
        """These interfaces, and the NICs below them."""
        self._incarnation = incarnation
        self._reconfigured_s = self._routine_s = -math.inf
        self._heard: dict[str, tuple[bool, dict[int, float]]] = {}  # distress, and the latest time on each interface

    def note_reconfiguration(self, now_s: float) -> None:
        """Note that a `watched` interface was taken down or has lost an address."""
        self._reconfigured_s = now_s

    def due(self, now_s: float, *, lacks_lease: bool) -> bytes | None:
        """Return the beacon to send now, if any. Call this every `TICK_S`, and at once after a reconfiguration."""
        is_distress = lacks_lease or now_s < self._reconfigured_s + _RECONFIGURING_S
        if not is_distress and now_s < self._routine_s + _ROUTINE_S:
            return None
        self._routine_s = -math.inf if is_distress else now_s
        return _FORMAT.pack(_MAGIC, is_distress, self._incarnation.encode())

    def receive(self, frame: bytes, interface: int, now_s: float) -> None:
        if len(frame) < _FORMAT.size or not frame.startswith(_MAGIC) or interface not in self.interfaces:
            return
        _, is_distress, name = _FORMAT.unpack_from(frame)
        if (sender := name.decode(errors="replace")) == self._incarnation:
            return
        if sender not in self._heard and len(self._heard) >= _MAX_SENDERS:
            by_age = sorted(self._heard.items(), key=lambda each: max(each[1][1].values()))
            self._heard = dict(by_age[_MAX_SENDERS // 2 :])
        _, before = self._heard.get(sender, (False, {}))
        recent = {number: at_s for number, at_s in before.items() if now_s < at_s + _RECENT_S}
        self._heard[sender] = is_distress, recent | {interface: now_s}

    def last_of(self, incarnation: str, now_s: float) -> LastBeacon | None:
        """Return the last beacon that was heard from another host."""
        if (heard := self._heard.get(incarnation)) is None:
            return None
        is_distress, times_s = heard
        return LastBeacon(ago_s=now_s - max(times_s.values()), links=len(times_s), is_distress=is_distress)

    def segment(self, now_s: float) -> str:
        """Return `HostLinks.segment`: the lowest incarnation among the hosts that hear each other on two links."""
        lasts = {sender: self.last_of(sender, now_s) for sender in list(self._heard)}
        peers = [sender for sender, last in lasts.items() if last and last.links > 1 and last.ago_s < _RECENT_S]
        return min(self._incarnation, *peers) if peers else ""
