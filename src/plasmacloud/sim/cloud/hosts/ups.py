"""The profile ``ups``: machines that stop in any order and at any intervals, with or without their switch.

Each stop runs the supervisor's real decisions. The store works while most of its members do.
"""

import asyncio
import contextlib
import itertools
import math
import random
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any, ClassVar, cast

from plasmacloud.client import ClientError, Unavailable
from plasmacloud.client.types import Member
from plasmacloud.cluster import records as cluster_records
from plasmacloud.cluster.supervisor import peer_wait
from plasmacloud.cluster.supervisor.machine_state import MachineState, RoleReport
from plasmacloud.cluster.supervisor.policy import Stop, Supervision
from plasmacloud.cluster.supervisor.stop_rule import EVERYTHING, Intent
from plasmacloud.sim.cloud import storage_steps
from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.hosts import operators
from plasmacloud.sim.cloud.hosts.cluster import HostCloud
from plasmacloud.sim.cloud.hosts.host import install
from plasmacloud.sim.cloud.hosts.qemu import Qemu
from plasmacloud.sim.kernel import Machine, Process, current_process
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.model.migration_settings import HOST_STOP_KEY, HostStop
from plasmacloud.vmc.model.storage_records import REPLICA_HOLD

_INTERVALS_S = (0, 4, 15, 15, 40, 100)
_STOP_S = 150.0
"""The longest stop of these small clusters: the patience, a shutdown, and one stall."""
_BOOT_S = 45.0
_WITNESS = "witness"


class UpsCloud(HostCloud):
    """Two to four hosts. Three machines are members of the store, and one of those may be a witness.

    With two hosts, no spare server replaces a failed replica, so a disk stays degraded for as long as its fault lasts.
    """

    async def start(self) -> None:
        rng = self.kernel.rng
        self.add_machines(rng.choice((2, 2, 2, 3, 3, 4)), guests_per_host=4)
        self._machines = {host.name: host.machine for host in self.hosts}
        has_witness = len(self.hosts) < 3 or rng.random() < 0.3
        self._voters = [*rng.sample(list(self._machines), 3 - has_witness), *[_WITNESS] * has_witness]
        if has_witness:
            self._machines[_WITNESS] = self.kernel.add_machine(_WITNESS)
        self._roles = {name: self._boot_roles(name) for name in self._machines}
        self._policy = rng.choice((HostStop.MIGRATE, HostStop.MIGRATE, HostStop.SHUTDOWN))
        await self._client.put(HOST_STOP_KEY, self._policy.record)
        install(self.kernel, self.hosts)
        self.kernel.patch(peer_wait, "ask_state", self._ask_state)
        self.kernel.patch(Qemu, "shutdown_s", (6.0, 12.0))
        await self._register()
        await self.launch(*("db", "web", "dns")[: rng.choice((2, 3))])

    # The supervisors

    def _role_names(self, name: str) -> list[str]:
        return ["store"] * (name in self._voters) + ["cluster"] + ["pool", "host"] * (name != _WITNESS)

    def _boot_roles(self, name: str) -> Supervision:
        supervision = Supervision(dict.fromkeys(self._role_names(name), math.inf))
        for role in self._role_names(name):
            supervision.started(role, 0.0)
            supervision.tested(role, "")
        return supervision

    def _state(self, name: str) -> MachineState:
        roles, names = self._roles[name], self._role_names(name)
        reports = tuple(RoleReport(name=it, state=roles.state(it), pid=int(roles.runs(it))) for it in names)
        return MachineState(name=name, supervisor=1, roles=reports, stopping=roles.stopping)

    def _answers(self, name: str, role: str) -> bool:
        return self._roles[name].runs(role) and not self.kernel.network.is_cut(
            current_process().machine, self._machines[name]
        )

    async def _ask_state(self, name: str, _tls: object) -> MachineState | None:
        return self._state(name) if self._answers(name, "cluster") else None

    async def _register(self) -> None:
        for name in self._machines:
            status = cluster_records.MachineStatus(name=name, program="", url=name, roles=self._state(name).roles)
            await self._client.put(cluster_records.ALIVE + name, cluster_records.encode(status))

    def _count_votes(self) -> None:
        has_quorum = 2 * sum(self._roles[name].runs("store") for name in self._voters) > len(self._voters)
        if has_quorum != self.store.is_running:
            (self.store.start if has_quorum else self.store.stop)()

    async def _follow_peers(self, name: str, intent: Intent) -> None:
        async def member_list(**_options: object) -> object:
            return SimpleNamespace(members=[Member(0, it, (), (it,), is_learner=False) for it in self._voters])

        async def status(member: str) -> object:
            if not self._answers(member, "store"):
                raise Unavailable("connection refused")
            return SimpleNamespace(leader=1)

        async with self.connect() as client:
            vars(cast(Any, client)).update(member_list=member_list, status=status)
            try:
                async for needed in peer_wait.PeerWait(client, name, None).follow(intent):
                    self._roles[name].needed = needed
            except ClientError:
                self.note("stop-without-store")
        self._roles[name].needed = ()
        await asyncio.Event().wait()

    async def _stop_machine(self, name: str, intent: Intent, delay_s: float, rng: random.Random) -> None:
        await asyncio.sleep(delay_s)
        machine, roles = self._machines[name], self._roles[name]
        roles.stop()
        roles.needed = EVERYTHING
        machine.spawn("supervisor", lambda: self._follow_peers(name, intent))
        stopping = asyncio.create_task(self._stop_roles(machine, roles))
        within_s = _STOP_S + max(0.0, self._degraded_until_s - self.kernel.world.now_s)  # It may wait for a replica.
        await self.eventually("stop-ends", lambda: "" if stopping.done() else f"{name} is still stopping", within_s)
        stopping.result()
        self.kernel.trace.note(name, "is off")
        machine.power_off(rng)

    async def _stop_roles(self, machine: Machine, roles: Supervision) -> None:
        while not roles.done:
            await asyncio.sleep(0.2)
            if not isinstance(step := roles.next_step(0.0), Stop):
                continue
            for host, server in zip(self.hosts, self.servers, strict=True):
                if host.machine is machine and step.role == "host":
                    host.is_disabled, self._down_until_s[server] = True, math.inf
                    host.stop()
                    await _exit_of(host.process)
                elif host.machine is machine and step.role == "pool" and server.process is not None:
                    server.process.terminate()
                    await _exit_of(server.process)
            roles.ended(step.role, 0, "", 0.0)
            self._count_votes()

    async def _boot_machine(self, name: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        self._machines[name].power_on()
        self._roles[name] = self._boot_roles(name)
        self._count_votes()
        for host, server in zip(self.hosts, self.servers, strict=True):
            if host.name == name:
                host.is_disabled, self._down_until_s[server] = False, 0.0

    async def _release_replicas(self) -> None:
        """Stand in for `release_when_back`, which runs on each machine that has booted."""
        await asyncio.sleep(3.0)
        await self._client.delete(REPLICA_HOLD)

    # Steps

    async def _prepare(self, rng: random.Random) -> str:
        """Wait until the guests run. Their disks may still be recovering from the previous step, or lose a replica."""
        await self._recover(only_guests=rng.random() < 0.4)
        return await self.degrade(rng)

    def _stop_order(self, rng: random.Random) -> list[str]:
        """Return the machines in any order, but often begin with those that have the last in-sync replica of a disk."""
        names = rng.sample(list(self._machines), len(self._machines))
        needed = {servers[0].name for _, _, servers in storage_steps.replicas(self) if len(servers) == 1}
        return sorted(names, key=lambda name: name not in needed) if rng.random() < 0.7 else names

    async def _power_off_all(self, rng: random.Random, *, is_dark: bool) -> str:
        """Check that every guest that can still write shuts down, and that all run again after the boot."""
        before = await self._prepare(rng)
        names, interval_s = self._stop_order(rng), rng.choice(_INTERVALS_S)
        delays_s = list(itertools.accumulate(rng.choice((0.0, interval_s, interval_s)) for _ in names))
        doomed = self._guests_with_remote_primary() if is_dark else []
        if is_dark:
            for ends in itertools.combinations((self.store_machine, *self._machines.values()), 2):
                self.kernel.network.cut(*ends)
            await asyncio.sleep(rng.choice((0, 4, 30)))
        intent, booted = rng.choice((Intent.POWER_OFF, Intent.UNKNOWN)), dict[Qemu, None]()
        stops = asyncio.gather(
            *(self._stop_machine(it, intent, at_s, rng) for it, at_s in zip(names, delays_s, strict=True))
        )
        while not stops.done():
            booted |= dict.fromkeys(self.qemus.processes)
            await asyncio.sleep(0.1)
        await stops
        if is_dark:  # A guest that has stopped for a switchover may continue on its target, so it is never isolated.
            doomed += [qemu.guest for qemu in booted if qemu.status in ("finish-migrate", "postmigrate")]
        clean = [*doomed, *(qemu.guest for qemu in booted if qemu.has_shut_down)]
        if cut := [qemu for qemu in booted if qemu.resumptions and qemu.guest not in clean]:
            raise Violation("clean-shutdown", f"{cut[-1].process} has lost its power without a shutdown")
        self.note("ups-without-switch" if is_dark else "ups-with-switch")
        self.kernel.network.heal_all()
        await asyncio.gather(*(self._boot_machine(name, rng.choice((0.0, 1.0, _BOOT_S))) for name in names))
        await self._release_replicas()
        return ", ".join(f"{name} at {at_s:g} s" for name, at_s in zip(names, delays_s, strict=True)) + before

    def _guests_with_remote_primary(self) -> list[object]:
        primaries = {oracle.name: servers[0].machine for _, oracle, servers in storage_steps.replicas(self)}
        return [qemu.guest for qemu in self.qemus.processes if qemu.process.machine is not primaries[qemu.vm]]

    async def _stop_unplugged_machine(self, rng: random.Random) -> str:
        """Stop a host whose VMs restart elsewhere. Its cable may return in the middle of the isolated shutdowns."""
        before = await self._prepare(rng)
        name, unplugged_s = self.choose_host(rng).name, rng.uniform(20, 45)
        for other in (self.store_machine, *self._machines.values()):
            self.kernel.network.cut(self._machines[name], other)
        self._loop.call_later(unplugged_s, self.kernel.network.heal_all)
        await self._stop_machine(name, Intent.POWER_OFF, rng.choice((0, 4, 15)), rng)
        await self._boot_machine(name, _BOOT_S)
        return f"{name}, unplugged for {unplugged_s:.1f} s{before}"

    async def _reboot_machines(self, rng: random.Random) -> str:
        """Reboot one or two machines without looking at the status. No guest that can migrate may restart."""
        before = await self._prepare(rng)
        names, guests = self._stop_order(rng)[: rng.choice((1, 2, 2))], self.guests()

        async def reboot(name: str) -> None:
            await self._stop_machine(name, Intent.REBOOT, rng.choice((0, 4, 15)), rng)
            await self._boot_machine(name, _BOOT_S)

        await asyncio.gather(*map(reboot, names))
        await self._release_replicas()
        await self._recover()
        if self._policy is HostStop.MIGRATE and any(host.name not in names for host in self.hosts):
            self.note("overlapping-reboots" if len(names) > 1 else "single-reboot")
            if self.guests() != guests:
                raise Violation(
                    "no-needless-restart", f"a guest has restarted during the reboot of {' and '.join(names)}"
                )
        return ", ".join(names) + before

    step_counts = (2, 3)
    essential = ("ups",)
    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        "ups": (3, lambda cloud, rng: cloud._power_off_all(rng, is_dark=False)),
        "ups-without-switch": (2, lambda cloud, rng: cloud._power_off_all(rng, is_dark=True)),
        "stop-unplugged-machine": (2, _stop_unplugged_machine),
        "reboot-machines": (1, _reboot_machines),
        "migrate": (1, operators.STEPS["migrate"][1]),
    }


async def _exit_of(process: Process | None) -> None:
    if process is not None:
        with contextlib.suppress(ProcessLookupError):
            await process.call(asyncio.Event().wait)
