"""The faults of the PrismNet suites. Each records proof that it landed."""

import asyncio
import os
import signal
from abc import abstractmethod
from typing import Literal

from msgspec.structs import replace

from plasmacloud.base.process_info import none_runs, thread_states
from plasmacloud.base.restart_policy import describe_ending
from plasmacloud.common.network_model.health import gateways, votes
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.targets.prismnet.deployment import SUPERVISOR
from plasmacloud.lab.targets.prismnet.machines import GUESTS
from plasmacloud.lab.targets.prismnet.rig import ROUTER, NetworkRig
from plasmacloud.sandbox.network.base import DirectedLink, both

_OVN_FILES = "the databases of OVN and Open vSwitch (not tracked)"
Role = Literal["nb", "sb", "gateway"]


class NetworkFault(Fault[NetworkRig]):
    """A fault on one host. ``role`` selects the leader of an OVN database (nb or sb), or the active gateway."""

    stops_packets = False
    """Whether the fault stops the host's traffic."""
    stops_changes = False
    """Whether the host cannot apply changes until the fault is undone."""
    stops_store = False
    stops_uplink = False
    """Whether the host can no longer be a gateway, although its guests are unaffected."""

    def __init__(self, name: str, role: Role) -> None:
        self.name = name
        self.role = role
        self._proof = False, "the fault was not injected"

    def victim(self, state: NetworkState) -> str:
        """Return the host that currently has the fault's role."""
        return gateways(state)[ROUTER] if self.role == "gateway" else votes(state, self.role)[0]

    async def inject(self, rig: NetworkRig) -> int:
        at_ns = rig.record_fault(self.name, rig.victim)
        await self.begin(rig)
        return at_ns

    @abstractmethod
    async def begin(self, rig: NetworkRig) -> None:
        """Apply the fault without waiting for its effects."""

    async def proof(self, rig: NetworkRig) -> tuple[bool, str]:
        """Return whether the fault landed, and the evidence. Call this before `undo`."""
        return self._proof

    @abstractmethod
    async def undo(self, rig: NetworkRig) -> None:
        """Undo the parts of the fault that PrismNet is not expected to repair itself."""


class HitProcess(NetworkFault):
    """Sends SIGKILL or SIGSTOP to one process. Only the supervisor repairs OVN's processes; the lab does not."""

    def __init__(self, piece: str, role: Role, how: signal.Signals) -> None:
        super().__init__(f"{'kill' if how == signal.SIGKILL else 'freeze'}-{piece}", role)
        self.stops_packets = piece in ("vswitchd", "conf")  # the userspace switch blocks on its database
        self._piece = piece
        self._how = how

    async def begin(self, rig: NetworkRig) -> None:
        pid = min(rig.cloud.processes(rig.victim, self._piece))
        if self._piece == SUPERVISOR and self._how == signal.SIGKILL:
            rig.cloud.keep_down(rig.victim, "network")
        os.kill(pid, self._how)
        landed = await rig.workload.wait(lambda: none_runs(thread_states(pid)), timeout=5.0)
        self._proof = landed, f"/proc: the threads of process {pid} on {rig.victim} are {thread_states(pid) or 'gone'}"

    async def undo(self, rig: NetworkRig) -> None:
        if self._piece == SUPERVISOR and self._how == signal.SIGKILL:
            rig.cloud.servers[rig.victim].allow_restarts()
        elif self._piece == SUPERVISOR:
            rig.site.thaw(rig.victim)


class PowerCut(NetworkFault):
    """Cuts the power of a host, including its store member."""

    stops_packets = stops_changes = cuts_power = True

    def __init__(self, role: Role) -> None:
        super().__init__(f"power-off-{role}", role)

    async def begin(self, rig: NetworkRig) -> None:
        (off,) = await rig.cloud.power_off(rig.victim)
        if not off.dropped.problem:
            off = replace(off, dropped=replace(off.dropped, untracked=(*off.dropped.untracked, _OVN_FILES)))
        rig.record_dropped(rig.victim, off.dropped)
        self._proof = off.landed, off.text

    async def undo(self, rig: NetworkRig) -> None:
        await rig.cloud.power_on(rig.victim)
        await rig.plug(rig.victim)


class Cut(NetworkFault):
    """Partitions a host on one network. ``ways`` selects outbound traffic, inbound traffic or both."""

    stops_changes = True

    def __init__(self, network: Literal["management", "data"], ways: Literal["out", "in", "both"], role: Role) -> None:
        super().__init__(f"cut-{network}-{ways}", role)
        self.stops_packets = network == "data"
        self._ways = ways

    async def begin(self, rig: NetworkRig) -> None:
        others = [other for other in GUESTS if other != rig.victim]
        ways = [DirectedLink(rig.victim, other) for other in others if self._ways != "in"]
        ways += [DirectedLink(other, rig.victim) for other in others if self._ways != "out"]
        await (rig.site.cut_data if self.stops_packets else rig.site.cut)(ways)

    async def proof(self, rig: NetworkRig) -> tuple[bool, str]:
        if not self.stops_packets:
            return await rig.site.proof()
        frames = await rig.site.stopped_data()
        return frames > 0, f"nft: {frames} tunnel frames were dropped"

    async def undo(self, rig: NetworkRig) -> None:
        await (rig.site.cut_data(()) if self.stops_packets else rig.site.heal())


class CutLink(Cut):
    """Cuts the management link between two hosts. The third host still reaches both."""

    stops_changes = False

    def __init__(self, role: Role) -> None:
        super().__init__("management", "both", role)
        self.name = f"cut-one-link-{role}"

    async def begin(self, rig: NetworkRig) -> None:
        await rig.site.cut(
            both(rig.victim, max(GUESTS.keys() - {rig.victim}))
        )  # changes go through the first of the other hosts


class SilenceUplink(NetworkFault):
    """Drops all frames on the gateway's uplink, which keeps its carrier, as a switch port without the VLAN does."""

    stops_uplink = True

    def __init__(self) -> None:
        super().__init__("silent-uplink", "gateway")

    async def begin(self, rig: NetworkRig) -> None:
        await rig.site.cut_uplink(rig.victim)

    async def proof(self, rig: NetworkRig) -> tuple[bool, str]:
        frames = await rig.site.stopped_data()
        return frames > 0, f"nft: {frames} frames from and to the uplink of {rig.victim} were dropped"

    async def undo(self, rig: NetworkRig) -> None:
        await rig.site.cut_data(())


class LoseQuorum(NetworkFault):
    """Kills two of the three store members."""

    stops_store = True

    def __init__(self) -> None:
        super().__init__("store-without-quorum", "nb")

    async def begin(self, rig: NetworkRig) -> None:
        ends = await asyncio.gather(*(rig.cloud.stop_role(other, "store") for other in GUESTS.keys() - {rig.victim}))
        landed = ends == [describe_ending(-signal.SIGKILL)] * 2
        self._proof = landed, f"waitpid: of three members, one {ends[0]} and one {ends[1]}"

    async def undo(self, rig: NetworkRig) -> None:
        for other in GUESTS.keys() - {rig.victim}:
            rig.cloud.servers[other].allow_restarts()
