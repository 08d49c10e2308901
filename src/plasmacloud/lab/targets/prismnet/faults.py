"""What befalls a host's part in the networks. Each fault leaves proof that it landed."""

import os
import signal
from abc import ABC, abstractmethod
from typing import Literal

from msgspec.structs import replace

from plasmacloud.common.network_model.health import gateways, votes
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.lab.sandbox.network.base import Way, both
from plasmacloud.lab.sandbox.network.processes import none_runs, thread_states
from plasmacloud.lab.targets.prismnet.deployment import SUPERVISOR
from plasmacloud.lab.targets.prismnet.machines import GUESTS
from plasmacloud.lab.targets.prismnet.rig import ROUTER, NetworkRig
from plasmacloud.lab.targets.vmc.deployment import MEMBER

_OVN_FILES = "the databases of OVN and Open vSwitch (not tracked)"
Role = Literal["nb", "sb", "gateway"]


class NetworkFault(ABC):
    """``role``: it hits the host that leads this database, or that is the gateway."""

    stops_packets = False
    """Of that host."""
    stops_changes = False
    """On that host, until it is undone."""
    stops_store = False
    cuts_power = False

    def __init__(self, name: str, role: Role) -> None:
        self.name = name
        self.role = role
        self._proof = False, "it was not injected"

    def victim(self, state: NetworkState) -> str:
        """As things are."""
        return gateways(state)[ROUTER] if self.role == "gateway" else votes(state, self.role)[0]

    @abstractmethod
    async def inject(self, rig: NetworkRig, host: str) -> None:
        """Returns at once."""

    async def proof(self, rig: NetworkRig) -> tuple[bool, str]:
        """Before `undo`: whether it landed, and what shows that."""
        return self._proof

    @abstractmethod
    async def undo(self, rig: NetworkRig, host: str) -> None:
        """As far as that is not PrismNet's own job."""


class HitProcess(NetworkFault):
    """SIGKILL or SIGSTOP. Nobody but the supervisor mends what happens to OVN's processes."""

    def __init__(self, piece: str, role: Role, how: signal.Signals) -> None:
        super().__init__(f"{'kill' if how == signal.SIGKILL else 'freeze'}-{piece}", role)
        self.stops_packets = piece in ("vswitchd", "conf")  # a switch in user space waits for its database
        self._piece = piece
        self._how = how

    async def inject(self, rig: NetworkRig, host: str) -> None:
        pid = min(rig.cloud.processes(host, self._piece))
        os.kill(pid, self._how)
        landed = await rig.workload.wait(lambda: none_runs(thread_states(pid)), timeout=5.0)
        self._proof = landed, f"/proc: the threads of process {pid} on {host} are {thread_states(pid) or 'gone'}"

    async def undo(self, rig: NetworkRig, host: str) -> None:
        if self._piece == SUPERVISOR and self._how == signal.SIGKILL:
            rig.cloud.start_supervisor(host)
        elif self._piece == SUPERVISOR:
            rig.site.thaw(host)


class PowerCut(NetworkFault):
    """With its member of the store."""

    stops_packets = stops_changes = cuts_power = True

    def __init__(self, role: Role) -> None:
        super().__init__(f"power-off-{role}", role)

    async def inject(self, rig: NetworkRig, host: str) -> None:
        off = await rig.cloud.power_off(host)
        if not off.dropped.problem:
            off = replace(off, dropped=replace(off.dropped, untracked=(*off.dropped.untracked, _OVN_FILES)))
        rig.record_dropped(host, off.dropped)
        self._proof = off.landed, off.text

    async def undo(self, rig: NetworkRig, host: str) -> None:
        await rig.cloud.power_on(host)
        await rig.plug(host)


class Cut(NetworkFault):
    """On one network only. ``ways``: what the host sends is lost, or what is sent to it, or both."""

    stops_changes = True

    def __init__(self, network: Literal["management", "data"], ways: Literal["out", "in", "both"], role: Role) -> None:
        super().__init__(f"cut-{network}-{ways}", role)
        self.stops_packets = network == "data"
        self._ways = ways

    async def inject(self, rig: NetworkRig, host: str) -> None:
        others = [other for other in GUESTS if other != host]
        ways = [Way(host, other) for other in others if self._ways != "in"]
        ways += [Way(other, host) for other in others if self._ways != "out"]
        await (rig.site.cut_data if self.stops_packets else rig.site.cut)(ways)

    async def proof(self, rig: NetworkRig) -> tuple[bool, str]:
        if not self.stops_packets:
            return await rig.site.proof()
        frames = await rig.site.stopped_data()
        return frames > 0, f"nft: {frames} frames of the tunnels were stopped"

    async def undo(self, rig: NetworkRig, host: str) -> None:
        await (rig.site.cut_data(()) if self.stops_packets else rig.site.heal())


class CutLink(Cut):
    """Two hosts do not hear each other on the management network; the third hears both."""

    stops_changes = False

    def __init__(self, role: Role) -> None:
        super().__init__("management", "both", role)
        self.name = f"cut-one-link-{role}"

    async def inject(self, rig: NetworkRig, host: str) -> None:
        await rig.site.cut(both(host, max(GUESTS.keys() - {host})))  # changes are entered on the first of the others


class LoseQuorum(NetworkFault):
    """Two members of the store are killed."""

    stops_store = True

    def __init__(self) -> None:
        super().__init__("store-without-quorum", "nb")

    async def inject(self, rig: NetworkRig, host: str) -> None:
        for other in GUESTS.keys() - {host}:
            rig.cloud.kill_member(other)
        ends = [rig.cloud.programs[other, MEMBER].returncode for other in GUESTS.keys() - {host}]
        self._proof = ends == [-signal.SIGKILL] * 2, f"waitpid: two of three members ended with {ends}"

    async def undo(self, rig: NetworkRig, host: str) -> None:
        for other in GUESTS.keys() - {host}:
            rig.cloud.start_member(other)
