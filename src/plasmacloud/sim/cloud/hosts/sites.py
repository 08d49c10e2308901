"""The profile ``sites``: two clusters, of which one replicates a VM to the other.

Both share one oracle, so a switchover must keep every flushed write. Only a promotion may lose writes, and only those
that the status has declared to be missing.
"""

import asyncio
import contextlib
import math
import random
from collections.abc import Mapping, Set
from typing import ClassVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client
from plasmacloud.sim.cloud import storage_steps
from plasmacloud.sim.cloud.cloud import Action, Cloud
from plasmacloud.sim.cloud.disk_copies import read_areas
from plasmacloud.sim.cloud.hosts import host, site_api
from plasmacloud.sim.cloud.hosts.cluster import HostCloud
from plasmacloud.sim.cloud.hosts.guests import Guests
from plasmacloud.sim.cloud.hosts.qemu import Qemu
from plasmacloud.sim.cloud.oracle import DiskOracle
from plasmacloud.sim.cloud.storage_steps import duration_s
from plasmacloud.sim.kernel import Kernel
from plasmacloud.sim.kernel.drive import EPOCH_NS
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.model.site_roles import Role
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.snapshots.operations import no_progress, snapshot_or_now
from plasmacloud.vmc.sites import operations, pairing
from plasmacloud.vmc.sites.records import SiteSelection, linked_vms, live_hosts
from plasmacloud.vmc.storage.shared.images.connection import open_volumes
from plasmacloud.vmc.storage.shared.images.protocol import ReadSnapshot

_VM = "db"
_SELECTION = SiteSelection(vms=(_VM,))
_RECOVERY_S = 180.0
_MEASURED_WITHIN_S = 10.0
"""The status may show a lag as it was measured up to this long ago."""
_ROUNDING_S = 0.05
_LOCAL_STEPS = (
    *("burst", "power-cut", "power-cut-all", "kill-server", "stop-server", "partition", "slow-drive", "hang-drive"),
    *("fill-drive", "isolate-host", "stop-store", "migrate", "restart-vm", "start-vm", "cut-at-sync"),
)


class _Site(HostCloud):
    def __init__(self, kernel: Kernel, prefix: str, qemus: Guests) -> None:
        super().__init__(kernel, prefix, qemus)
        self.add_machines(2, guests_per_host=4)
        self.client, self.api = self._client, site_api.SiteApi(kernel.add_machine(f"{prefix}api"), self.connect)

    @property
    def role(self) -> Role | None:
        spec = self.records(VMS, VmSpec).get(_VM)
        return spec.site.role if spec and spec.site else None

    def _check_replicas(self) -> None:
        """Check nothing, because the replicas of a standby lag by design."""

    def black_out(self, rng: random.Random) -> None:
        self._cut_power_of(self.servers, rng)
        self._down_until_s = dict.fromkeys(self.servers, math.inf)
        self.api.machine.power_off(rng)
        self.store.stop()

    def repair(self) -> None:
        self._end_faults()
        self._down_until_s.clear()
        self.api.machine.power_on()

    async def claimed_s(self) -> float:
        """Return the time up to which the standby has the data according to this site's status, or minus infinity."""
        view, now_s = await operations.read_view(self.client), self.kernel.world.now_s
        for spec, link in linked_vms(view.inventory):
            if (lag_s := view.status(spec, link).lag_s) is not None:
                observed = view.state.observed
                progress = observed.progress if link.role is Role.STANDBY else observed.peer.progress
                return max((progress.at_ns - EPOCH_NS) / 1e9, now_s - _MEASURED_WITHIN_S) - lag_s - _ROUNDING_S
        return -math.inf

    async def resume_as_advised(self, cleared: Set[str]) -> None:
        """Resume the VM if the status says so, but only once all hosts that its promotion has ``cleared`` are gone."""
        while True:
            await asyncio.sleep(10.0)
            with contextlib.suppress(PlasmaError):
                view = await operations.read_view(self.client)
                is_advised = any("site resume" in view.status(*vm).problem for vm in linked_vms(view.inventory))
                if is_advised and cleared.isdisjoint(live_hosts(view.inventory)):
                    await operations.resume(self.client, _SELECTION, dry_run=False)


def _at_one_site(kind: str) -> tuple[float, Action]:
    async def step(cloud: "SiteCloud", rng: random.Random) -> str:
        site = rng.choice(cloud.by_role())
        return f"at the {site.role or 'empty'} site, {await HostCloud.steps[kind][1](site, rng) or 'done'}"

    return 1.0, step


class SiteCloud(Cloud):
    """Two sites with two machines and an API server each."""

    async def start(self) -> None:
        kernel, self._qemus = self.kernel, Guests(self.note)
        first, second = self._sites = [_Site(kernel, prefix, self._qemus) for prefix in ("a-", "b-")]
        host.install(kernel, [*first.hosts, *second.hosts])
        site_api.install(kernel)
        self.in_background(self._supervise())
        await first.launch(_VM)
        await second.launch()
        second.oracles = self.oracles = first.oracles
        token = await pairing.invite(first.client, first.api.address)
        await second.api.machine.processes[0].call(
            lambda: pairing.pair(second.connect(), token, second.api.address, {}, {})
        )
        await operations.add(first.client, _SELECTION)
        await asyncio.sleep(kernel.rng.choice((0, 10, 10)))

    async def _supervise(self) -> None:
        while True:
            for site in self._sites:
                site.api.start()
            await asyncio.sleep(2.0)

    def log_records(self) -> None:
        for site in self._sites:
            site.log_records()

    def by_role(self) -> list[_Site]:
        """Return the primary site first."""
        return sorted(self._sites, key=lambda site: site.role is not Role.PRIMARY)

    def _unsettled(self) -> str:
        roles = [site.role for site in self.by_role()]
        return "" if roles == [Role.PRIMARY, Role.STANDBY] else f"the roles are {roles[0]} and {roles[1]}"

    def _judge(self, what: str, areas: Mapping[int, bytes], claimed_s: float) -> None:
        try:
            self.oracles[_VM].check_copy(what, areas, claimed_s, self.kernel.world.now_s)
        except Violation as violation:
            raise Violation(
                "standby-current", f"the status claims the data of {claimed_s:.3f} s; {violation}"
            ) from None

    # Steps

    async def _cut_link(self, rng: random.Random) -> str:
        ends, lasts_s = (self._sites[0].api.machine, self._sites[1].api.machine), 2 * duration_s(rng)
        self.kernel.network.cut(*ends)
        asyncio.get_running_loop().call_later(lasts_s, self.kernel.network.heal, *ends)
        return f"for {lasts_s} s"

    async def _kill_api(self, rng: random.Random) -> str:
        site = rng.choice(self.by_role())
        for process in site.api.machine.processes[:]:
            process.kill()
        return f"at the {site.role or 'empty'} site"

    async def _switch_over(self, _rng: random.Random) -> str:
        with contextlib.suppress(PlasmaError):
            await operations.switch_over(self.by_role()[0].client, _SELECTION, dry_run=False)
            self.note("switchover")
            return "accepted"
        return "refused"

    async def _demote(self, rng: random.Random) -> None:
        """Demote a site by mistake. No flushed write may be lost, because no other site has taken over."""
        if not self._unsettled():
            with contextlib.suppress(PlasmaError):
                await operations.demote(rng.choice(self.by_role()).client, _SELECTION, dry_run=False)

    async def _inspect_standby(self, rng: random.Random) -> str:
        claimed_s = await self._read_standby(rng.choice(self.by_role()))
        return f"it has the data of {claimed_s:.3f} s" if claimed_s > -math.inf else "it is not available"

    async def _read_standby(self, asked: _Site) -> float:
        """Judge a snapshot of the standby, such as a rehearsal boots, by a site's status. Return what that claims."""
        standby = self.by_role()[1]
        with contextlib.suppress(PlasmaError, TimeoutError):
            if not self._unsettled() and (claimed_s := await asked.claimed_s()) > -math.inf:
                areas = await asyncio.wait_for(_read_snapshot(standby.client, standby.records(VMS, VmSpec)[_VM]), 30.0)
                self._judge("a snapshot of the standby", areas, claimed_s)
                self.note("lagging-standby-read" if claimed_s < self.kernel.world.now_s - 10 else "standby-read")
                return claimed_s
        return -math.inf

    async def _promote(self, rng: random.Random) -> str:
        """Promote the standby after a disaster, or by mistake beside a running primary. Then demote the old primary."""
        (old, new), is_mistaken = self.by_role(), rng.random() < 0.3
        if self._unsettled():
            return self._unsettled()
        await self._cut_link(rng)
        if not is_mistaken:
            old.black_out(rng)
        await asyncio.sleep(rng.choice((0.0, 4.0)))
        new.repair()
        if (claimed_s := await new.claimed_s()) == -math.inf:
            old.repair()
            return "the status shows no complete standby"
        old_oracle, oracle_of = self.oracles[_VM], self._qemus.oracle_of

        def fork_at_boot(qemu: Qemu) -> DiskOracle:
            if not qemu.process.machine.name.startswith(new.prefix):
                return old_oracle
            if self.oracles[_VM] is old_oracle:
                ((disk, _, servers),) = storage_steps.replicas(new)
                self._judge("the promoted disk", areas := servers[0].contents(disk), claimed_s)
                self.oracles[_VM] = self._qemus.oracles[qemu.uuid] = DiskOracle(_VM, areas)
            return self.oracles[_VM]

        self._qemus.oracle_of, self._qemus.may_overlap_until_s = fork_at_boot, math.inf if is_mistaken else 0.0
        cleared = set(live_hosts((await operations.read_view(new.client)).inventory))
        await operations.promote(new.client, _SELECTION, dry_run=False)
        operator = asyncio.create_task(new.resume_as_advised(cleared))
        await self.eventually(
            "vm-runs", lambda: "the promoted VM has not started" * (self.oracles[_VM] is old_oracle), _RECOVERY_S
        )
        operator.cancel()
        old.repair()
        await self._cut_link(rng)
        await self._give_up(old)
        self._qemus.oracle_of, self._qemus.may_overlap_until_s = oracle_of, 0.0
        self.note("mistaken-promotion" if is_mistaken else "promotion")
        return "by mistake" if is_mistaken else "after a power cut of the primary site"

    async def _give_up(self, site: _Site) -> None:
        async def keep_demoting() -> None:
            while site.role is not Role.STANDBY:
                with contextlib.suppress(PlasmaError):
                    await operations.demote(site.client, _SELECTION, dry_run=False)
                await asyncio.sleep(1.0)

        def unfenced() -> str:
            runs = any(qemu.process.machine.name.startswith(site.prefix) for qemu in self._qemus.processes)
            return "the old primary is not fenced" if runs or site.role is not Role.FENCED else ""

        await self.eventually("one-instance", unfenced, _RECOVERY_S)
        await asyncio.wait([asyncio.create_task(keep_demoting())], timeout=_RECOVERY_S)
        await self.eventually("standby-returns", self._unsettled, 0.0)

    async def _resume_without_standby(self) -> None:
        """After an outage, a primary needs the operator's word if the other site has no record of it yet."""
        while self._sites[1].role is None:
            with contextlib.suppress(PlasmaError):
                await operations.resume(self._sites[0].client, _SELECTION, dry_run=False)
            await asyncio.sleep(10.0)

    async def finish(self) -> None:
        self.kernel.network.heal_all()
        for site in self._sites:
            site.repair()
        self.in_background(self._resume_without_standby())
        await self.eventually("standby-returns", self._unsettled, _RECOVERY_S)
        for site in self.by_role():
            await site.finish()
        recovered_s = self.kernel.world.now_s
        while await self._read_standby(self.by_role()[0]) < recovered_s:
            if self.kernel.world.now_s > recovered_s + _RECOVERY_S:
                raise Violation("standby-returns", f"the standby has not caught up after {_RECOVERY_S:g} s")
            await asyncio.sleep(5.0)

    step_counts, pauses_s = (4, 12), HostCloud.pauses_s
    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        **{kind: _at_one_site(kind) for kind in _LOCAL_STEPS},
        "cut-link": (3, _cut_link),
        "kill-api": (2, _kill_api),
        "switch-over": (2, _switch_over),
        "inspect-standby": (4, _inspect_standby),
        "promote": (1, _promote),
        "demote": (0.3, _demote),
    }


async def _read_snapshot(client: Client, spec: VmSpec) -> dict[int, bytes]:
    async with snapshot_or_now(client, spec, "", "for a rehearsal", None, no_progress) as snapshot:
        for place in (await image_servers(client, spec.pool, None))[spec.pool]:
            if place.server in snapshot.holders:
                async with open_volumes(place, ReadSnapshot(id=snapshot.id)) as volumes:
                    return await read_areas(volumes, {})
    raise PlasmaError("no server of the snapshot is online")
