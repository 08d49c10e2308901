"""Live-migrates a Linux guest in a security group between hosts, with six TCP connections that must survive.

Connections arrive directly, through a floating address, and through an internal and an external load balancer. The
guest opens one directly, and one to a load balancer with two members.
"""

import asyncio
import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import ClassVar, Final

import msgspec

from plasmacloud.common.network_model.changes import change
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import FloatingAddress, LoadBalancer, SecurityGroup
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.engine.suite import AnyRig
from plasmacloud.lab.targets.prismnet import stream
from plasmacloud.lab.targets.prismnet.deployment import settled
from plasmacloud.lab.targets.prismnet.machines import GUESTS, OUTSIDE
from plasmacloud.lab.targets.prismnet.observations import Expectation
from plasmacloud.lab.targets.prismnet.rig import TOPOLOGY, CloudRig
from plasmacloud.lab.targets.prismnet.scenarios import NetworkSuite
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.scenarios import find_qemu
from plasmacloud.lab.targets.vmc.store_records import MoveSeen
from plasmacloud.verify.events import CaughtUp, ServiceResumed, TrialBegan, WindowClosed

IMAGE: Final = "PLASMA_LINUX_IMAGE"
VM: Final = "vm"
_FLOATING: Final = "192.0.2.20"
_BALANCERS: Final = {
    "inner": LoadBalancer("10.0.1.100", stream.ECHO_PORT, (VM,)),
    "outer": LoadBalancer("192.0.2.30", stream.ECHO_PORT, (VM,)),
    "db": LoadBalancer("10.0.1.101", 5432, ("a", "c"), member_port=7002),
}
FLOWS: Final = (f"a>{VM}", f"{OUTSIDE}>{VM}", f"a>inner>{VM}", f"{OUTSIDE}>outer>{VM}", f"{VM}>a", f"{VM}>db")
_MOVES: Final = f"/plasmacloud/vmc/v1/moves/{VM}/"
_BOOT_S: Final = 120.0
_SECOND_NS: Final = 1_000_000_000


def linux_image() -> Path:
    """Return the expected path of the Linux guest image."""
    return Path(os.environ.get(IMAGE, "build/linux.img")).absolute()


class MigrationRig(CloudRig):
    """A rig whose hosts also run VMs."""

    more = ("a", "c", names.STORAGE)

    async def plasma(self, *words: str) -> None:
        """Run a `plasma` command. Raises `WaitTimeout` if it fails."""
        status, output = await self.cloud.run(*words)
        transcript = f"$ plasma {' '.join(words)}\n{output.rstrip()}\nexit status {status}"
        self.note(transcript)
        if status:
            raise WaitTimeout(transcript)

    async def start_all(self) -> NetworkState:
        """Start the hosts and the guest, and wait until all connections carry traffic."""
        (images := self.cloud.data / names.STORAGE / "pool" / "images").mkdir(parents=True)
        shutil.copyfile(linux_image(), images / "linux.raw")
        await self.start_hosts()
        group, floating = SecurityGroup((VM,), (f"tcp/{stream.ECHO_PORT}",)), FloatingAddress(_FLOATING, VM)
        wanted = msgspec.structs.replace(
            TOPOLOGY, group={"echo": group}, floating={"echo": floating}, balancer=_BALANCERS
        )
        await change(self.client, lambda _: wanted)
        await self.plug("h1")
        await self.plug("h3")
        self.doing("booting Linux")
        await self.plasma("vm", "create", "linux", VM, "--memory", "128MiB", "--network", "lan")
        state = await settled(self.client)
        inner, outer, db = _BALANCERS.values()
        ends = (("a", state.members[VM].address), (OUTSIDE, _FLOATING), ("a", inner.address), (OUTSIDE, outer.address))
        for flow, (machine, address) in zip(FLOWS[:-1], (*ends, ("a", "")), strict=True):
            await self.workload.start(flow, self.site.inside(machine), (stream.__file__, flow, address))
        for member in db.members:
            program = (stream.__file__, FLOWS[-1], "", str(db.member_port))
            await self.workload.start(f"db on {member}", self.site.inside(member), program)
        call = f"until nc {db.address} {db.port} -e cat; do sleep 1; done &"
        if not (await self.workload.carry(FLOWS[:-1], 0, timeout=_BOOT_S) and await self._type(call, FLOWS[-1])):
            console = (await self.cloud.run("vm", "console", VM, "--log")).output[-500:]
            raise WaitTimeout(
                f"only the guest connections {[*self.workload.heard_ns]} carry traffic; console output: {console}"
            )
        return state

    async def _type(self, line: str, flow: str) -> bool:
        """Enter a command on the guest's console, and return whether a flow then carries traffic."""
        words, environment = self.cloud.command("vm", "console", VM)
        console = await asyncio.create_subprocess_exec(
            *words,
            env=os.environ | environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        assert console.stdin is not None
        try:
            console.stdin.write(f"{line}\n".encode())
            return await self.workload.carry([flow], 0, timeout=_BOOT_S)
        finally:
            if console.returncode is None:
                console.kill()
            await console.wait()

    async def paused_ms(self) -> float:
        """Return for how long the last migration paused the guest, or 0 if its record does not say."""
        moves = [msgspec.json.decode(kv.value, type=MoveSeen) for kv in await self.client.get(_MOVES, prefix=True)]
        move = max(moves, key=lambda each: each.generation)
        return (move.running_ns - move.stopped_ns) / 1e6 if move.stopped_ns and move.running_ns else 0.0


class NetworkMigration(NetworkSuite):
    """Runs one `plasma vm migrate` to the next host in each trial."""

    thresholds: ClassVar[dict[str, float]] = {"interruption_max_ms": 1000}
    flows = len(FLOWS)

    def __init__(self) -> None:
        super().__init__(
            "prismnet-migration",
            "a Linux guest is live-migrated: no direct, floating or balanced TCP connection breaks, or stalls for 1 s "
            "longer than the guest is paused",
        )
        self.default_trials = 10

    def missing(self) -> str | None:
        lacks = f"no Linux guest image: run `tools/make_linux_image build/linux.img`, or set {IMAGE} to its path"
        return super().missing() or find_qemu()[1] or (None if linux_image().exists() else lacks)

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        return MigrationRig(plan, data, recorder)

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, MigrationRig)
        host, hosts = (await rig.start_all()).members[VM].hosts[0], [*GUESTS]
        for number in range(1, rig.plan.trials + 1):
            rig.trial = rig.progress.trial = rig.workload.trial = number
            rig.expect(Expectation(number, [*FLOWS]))
            began = rig.record(TrialBegan, leader=host, leader_member=hosts.index(host) + 1, term=number)
            await rig.workload.carry(FLOWS, began.at_ns + _SECOND_NS, timeout=rig.plan.recovery_deadline_s)
            await rig.traffic(rig.plan.min_traffic)
            at_ns = rig.record_fault(names.MIGRATE, host)
            host = hosts[hosts.index(host) - 1]
            rig.doing(f"migrating to {host}")
            await rig.plasma("vm", "migrate", VM, "--to", host)
            ok = await rig.workload.carry(
                FLOWS, time.monotonic_ns() + 2 * _SECOND_NS, timeout=rig.plan.recovery_deadline_s
            )
            rig.expect(Expectation(number, [*FLOWS], paused_ms=await rig.paused_ms()))
            where = [each for each in hosts for _ in rig.cloud.running(each, f"guest={VM}")]
            rig.record_proof(names.MIGRATE, where == [host], f"/proc: QEMU runs on {where}")
            rig.record(ServiceResumed, ok=ok, waited_ms=(time.monotonic_ns() - at_ns) / 1e6)
            rig.record(WindowClosed)
            rig.record(CaughtUp, ok=ok, revision=number, waited_ms=0.0)
            rig.record_ends()
