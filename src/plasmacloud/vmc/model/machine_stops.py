"""The announcements of stopping machines. Their supervisors write them; see `cluster.supervisor.stop_rule`."""

import contextlib
from collections.abc import Mapping
from typing import Final

import msgspec

from plasmacloud.client import KeyValue
from plasmacloud.vmc.model.records import PREFIX

MACHINE_STOPS: Final = PREFIX + "machine-stops/"
"""The `MachineStop` of each stopping machine, on a short lease."""


class MachineStop(msgspec.Struct, frozen=True):
    """``shut_down`` has the UUIDs of the VMs that will lose their disk or the store's quorum with the machine."""

    shut_down: tuple[str, ...] = ()


def shutdowns_in(view: Mapping[str, KeyValue]) -> dict[str, str]:
    """Return the UUIDs of the VMs that must shut down and stay down, each with a machine that asks for that."""
    machines: dict[str, str] = {}
    for key in (key for key in view if key.startswith(MACHINE_STOPS)):
        with contextlib.suppress(msgspec.MsgspecError):
            stop = msgspec.json.decode(view[key].value, type=MachineStop)
            machines |= dict.fromkeys(stop.shut_down, key.removeprefix(MACHINE_STOPS))
    return machines
