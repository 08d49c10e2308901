"""The names that a Linux guest gives its NICs.

systemd derives them from the PCI topology and the firmware's tables (systemd.net-naming-scheme(7)). A guest from
another hypervisor has those names in its network configuration, so its NICs must appear in the same places here.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from plasmacloud.base.errors import ConfigError

AUTO: Final = "auto"
"""The entry for a NIC that stays in its usual place."""
_MAX_NICS: Final = 8
_FIRST_ROOT_ADDRESS: Final = 0x10
_FREE_ROOT_ADDRESSES: Final = (3, 8, 9, 10, *range(_FIRST_ROOT_ADDRESS, _FIRST_ROOT_ADDRESS + _MAX_NICS))
_HINT: Final = "use ensN, enp0sN (N: 3, 8 to 10, 16 to 23), enpBsN (B: 2 to 9; N: up to 30), or auto"


class NicPlace(NamedTuple):
    """A PCI address, and the number by which the firmware labels it. 0 is no label."""

    bus: int
    address: int
    slot_number: int = 0


def nic_places(names: Sequence[str]) -> dict[int, NicPlace]:
    """Return the place of each named NIC, by its slot. Raises `ConfigError`."""
    if len(names) > _MAX_NICS:
        raise ConfigError(f"a VM has at most {_MAX_NICS} NICs")
    places = {slot: _place(name, slot) for slot, name in enumerate(names) if name != AUTO}
    if min(len({place[:2] for place in places.values()}), len(set(names) - {AUTO})) < len(places):
        raise ConfigError(f"two of the NIC names {', '.join(names)} need the same PCI slot")
    return places


def check_nic_names(names: Sequence[str]) -> tuple[str, ...]:
    """Return the names, or none if no NIC has one. Raises `ConfigError`."""
    names = tuple(AUTO if name in ("", "none") else name for name in names)
    return names if nic_places(names) else ()


def _place(name: str, slot: int) -> NicPlace:
    if label := re.fullmatch(r"ens([1-9][0-9]{0,3})", name):
        return NicPlace(0, _FIRST_ROOT_ADDRESS + slot, slot_number=int(label[1]))
    if path := re.fullmatch(r"enp([02-9])s([12]?[0-9]|30)", name):
        place = NicPlace(int(path[1]), int(path[2]))
        if place.bus or place.address in _FREE_ROOT_ADDRESSES:
            return place
    raise ConfigError(f"a NIC cannot have the name {name!r}", hint=_HINT)
