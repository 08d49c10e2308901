"""The sites of the zone suites, the delay between them, and what is observed about them."""

from itertools import combinations, product
from typing import Final

import msgspec

from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.sandbox.cloud.local_cloud import CloudError
from plasmacloud.sandbox.network.base import DirectedLink, both
from plasmacloud.sandbox.network.impairment import Impairment

ROOM_A, ROOM_B = "room-a", "room-b"
ZONES: Final = {ROOM_A: ("h1", "h3"), ROOM_B: ("h2",), names.WITNESS: (names.WITNESS,)}
"""The machines of each zone, beginning with its store member. Room A has most hosts, and space for both replicas."""
ROOM_RTT_MS, WITNESS_RTT_MS = 2.0, 50.0
OBSERVATIONS: Final = "zones.jsonl"


class ZonesSeen(msgspec.Struct, frozen=True):
    """What the lab observed in one trial."""

    trial: int
    replica_zones: dict[str, list[str]]
    """The zones with an in-sync replica of each VM's disk, before the fault."""
    dispensable: list[str]
    """The working zones that `plasma host what-if` allowed to die during the fault."""
    delayed_frames: dict[str, int]
    """The frames that had been delayed between each pair of zones, before the fault."""


class _Zone(msgspec.Struct):
    name: str
    alive: bool
    may_die: bool


class _Answer(msgspec.Struct):
    zones: list[_Zone]


def zone_of(machine: str) -> str:
    return next(zone for zone, machines in ZONES.items() if machine in machines)


def links_between(one: str, other: str) -> list[DirectedLink]:
    """Return the links between two zones, in both directions."""
    return [link for ends in product(ZONES[one], ZONES[other]) for link in both(*ends)]


class ZoneRig(VmRig):
    """A `VmRig` whose machines are in `ZONES`, with one VM on each host."""

    async def start_all(self) -> None:
        for pair in combinations(ZONES, 2):
            round_trip_ms = WITNESS_RTT_MS if names.WITNESS in pair else ROOM_RTT_MS
            await self.machines.impair(links_between(*pair), Impairment(delay_ms=round_trip_ms / 2))
        self.note(f"round trips take {ROOM_RTT_MS:g} ms between the rooms, and {WITNESS_RTT_MS:g} ms to the witness")
        await super().start_all()

    async def launch_vms(self) -> None:
        await self._run_together(("cluster", "zone", "set", zone, *machines) for zone, machines in ZONES.items())
        await super().launch_vms()

    def replica_zones(self) -> dict[str, list[str]]:
        """Return the zone of each in-sync replica by VM, beginning with the primary."""
        return {vm: [zone_of(host) for host in self.replicas(vm)] for vm in self.vms}

    async def delayed_frames(self) -> dict[str, int]:
        carried = await self.machines.carried()
        return {
            " and ".join(pair): sum(carried[link].packets for link in links_between(*pair))
            for pair in combinations(ZONES, 2)
        }

    async def dispensable_zones(self, on: str) -> list[str]:
        """Ask the cluster, from one of its machines, which working zones may die. Raises `CloudError`."""
        _, output = await self.hosts.cloud.run("host", "what-if", "--zones", "-o", "json", on=on)
        try:
            return [
                zone.name for zone in msgspec.json.decode(output, type=_Answer).zones if zone.alive and zone.may_die
            ]
        except msgspec.MsgspecError:
            raise CloudError(f"`plasma host what-if --zones` failed on {on}: {output}") from None
