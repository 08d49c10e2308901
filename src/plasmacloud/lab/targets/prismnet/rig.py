"""The PrismNet rig: one guest per host, two networks behind a NAT router, and one security group for all guests."""

import asyncio
import contextlib
import time
from itertools import permutations
from pathlib import Path
from typing import Final

from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client, ClientError
from plasmacloud.common.network_model.changes import change
from plasmacloud.common.network_model.health import gateways
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Network, Port, Router, SecurityGroup, Topology
from plasmacloud.lab.engine.base_rig import BaseRig
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.prismnet.deployment import NetworkCloud, settled
from plasmacloud.lab.targets.prismnet.flows import Flows
from plasmacloud.lab.targets.prismnet.machines import GUESTS, OUTSIDE, OUTSIDE_ADDRESS
from plasmacloud.lab.targets.prismnet.observations import EXPECTATIONS, Expectation
from plasmacloud.lab.targets.prismnet.probe import PORTS
from plasmacloud.sandbox.cloud.local_cloud import CloudError
from plasmacloud.verify.events import NodeStarted, UnexpectedExit

ROUTER: Final = "gw"
TOPOLOGY: Final = Topology(
    network={"lan": Network("10.0.1.0/24"), "back": Network("10.0.2.0/24")},
    router={ROUTER: Router(("lan", "back"), "192.0.2.10/24", OUTSIDE_ADDRESS)},
    port={"a": Port("lan", "h1", "10.0.1.2"), "b": Port("lan", "h2", "10.0.1.3"), "c": Port("back", "h3", "10.0.2.2")},
)
BETWEEN: Final = {f"{one}>{other}": TOPOLOGY.port[other].address for one, other in permutations(GUESTS.values(), 2)}
OUTWARDS: Final = {f"{guest}>{OUTSIDE}": OUTSIDE_ADDRESS for guest in GUESTS.values()}
STEADY: Final = {flow: (address, PORTS[0]) for flow, address in (BETWEEN | OUTWARDS).items()}


class CloudRig(BaseRig):
    """Base class of the PrismNet rigs. The machines exist, but nothing runs on them until `start_hosts`."""

    more: tuple[str, ...] = tuple(GUESTS.values())

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> None:
        super().__init__(plan, recorder)
        self.cloud = NetworkCloud(self.more, data, recorder.directory / LOGS, untimed=plan.untimed)
        self.site = self.cloud.site
        self.victim = ""
        """The host that the current trial's fault strikes."""
        self.client = Client(self.cloud.endpoints, tls=self.cloud.tls)
        self.workload: Flows = Flows(recorder)

    async def start_hosts(self) -> None:
        """Start the store and OVN on all hosts, and wait until OVN is healthy."""
        self._tasks.append(asyncio.create_task(self.watch_stalls()))
        self.doing("starting the store and OVN")
        try:
            await self.cloud.start()
        except CloudError as error:
            raise WaitTimeout(str(error)) from error
        for host in GUESTS:
            self.record(NodeStarted, node=host, pid=self.site.pid(host), incarnation=1)
        await settled(self.client)

    async def plug(self, host: str) -> None:
        """Connect the host's guest to the network."""
        member = NetworkState({}, TOPOLOGY).members[GUESTS[host]]
        await self.site.plug(GUESTS[host], member, str(TOPOLOGY.network[member.network].gateway))

    def expect(self, expectation: Expectation) -> None:
        """Record a trial's expectations for the checks."""
        self.recorder.append(EXPECTATIONS, expectation)

    def record_ends(self) -> None:
        """Record processes that exited unexpectedly. Call this between trials."""
        for each in self.cloud.exits.unexpected():
            self.record(UnexpectedExit, node=each.node, pid=each.pid, status=each.status)

    async def stop(self) -> None:
        """Stop all probes and processes, whatever state they are in."""
        try:
            await cancel_all(*self._tasks)
            await self.workload.stop()
            await self.client.close()
        finally:
            self.cloud.close()
            self.recorder.flush()


class NetworkRig(CloudRig):
    """A rig with `TOPOLOGY` and the `STEADY` flows."""

    async def start_all(self) -> None:
        """Start the hosts, connect the guests and start the steady flows."""
        await self.start_hosts()
        await self.allow(PORTS[0], "h1")
        for host in GUESTS:
            await self.plug(host)
        for machine in (*GUESTS.values(), OUTSIDE):
            await self.workload.start(machine, self.site.inside(machine))
        self.workload.send(STEADY)

    async def allow(self, port: int, through: str) -> None:
        """Allow traffic between guests on ``port``, making the change at the store member on host ``through``."""
        group = SecurityGroup(tuple(GUESTS.values()), (f"udp/{PORTS[0]} from guests", f"udp/{port} from guests"))
        deadline_s = time.monotonic() + self.plan.recovery_deadline_s
        async with Client([f"127.0.0.1:{self.cloud.ports[through]}"], tls=self.cloud.tls) as client:
            while time.monotonic() < deadline_s:
                with contextlib.suppress(ClientError):
                    await change(client, lambda _: TOPOLOGY.with_one("group", "guests", group))
                    return
                await asyncio.sleep(0.05)
        raise WaitTimeout(f"the store member on {through} did not accept the change before the deadline")

    async def whole(self, quiet_s: float = 1.0) -> NetworkState:
        """Wait until the networks are healthy and every flow still works ``quiet_s`` later. Raises `WaitTimeout`."""
        await settled(self.client, uplinks=True)
        if not await self.workload.carry(
            [*STEADY], time.monotonic_ns() + int(quiet_s * 1e9), timeout=self.plan.recovery_deadline_s
        ):
            raise WaitTimeout("some flows carry no traffic, although no host reports a problem")
        return await settled(self.client, lambda state: ROUTER in gateways(state))
