"""The profile ``sites``: two clusters, of which one replicates a VM to the other.

Both share one oracle, so a switchover must keep every flushed write. Only a promotion may lose writes, and only those
that the status has declared to be missing.
"""

import asyncio
import contextlib
import math
import random
from collections.abc import Awaitable, Callable, Mapping, Set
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
from plasmacloud.sim.cloud.oracle import AREAS, DiskOracle
from plasmacloud.sim.cloud.storage_steps import duration_s
from plasmacloud.sim.kernel import Kernel
from plasmacloud.sim.kernel.drive import EPOCH_NS
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.model.site_roles import ACTIVE, Role, SiteLink, knows, reported
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.adoption import adopt_disk, list_orphans
from plasmacloud.vmc.service.images import image_servers
from plasmacloud.vmc.service.snapshots.operations import no_progress, snapshot_or_now
from plasmacloud.vmc.sites import operations, pairing
from plasmacloud.vmc.sites.records import SiteSelection, linked_vms, live_hosts
from plasmacloud.vmc.storage.shared.images.connection import open_volumes
from plasmacloud.vmc.storage.shared.images.protocol import ReadSnapshot

_VM = "db"
_SELECTION = SiteSelection(vms=(_VM,))
_RECOVERY_S = 180.0
_LEASES_END_S = 10.0
_MEASURED_WITHIN_S = 10.0
"""The status may show a lag as it was measured up to this long ago."""
_LINKS = ((0.0, 0.0), (0.025, 0.05), (0.2, 0.02))
"""On a slow or unreliable link, faults fall into the first copy and the rounds of even a small disk."""
_ROUNDING_S = 0.05
_LOCAL_STEPS = (
    *("burst", "power-cut", "power-cut-all", "kill-server", "stop-server", "partition", "slow-drive", "hang-drive"),
    *("fill-drive", "isolate-host", "stop-store", "migrate", "restart-vm", "start-vm", "cut-at-sync"),
    *("fail-at-sync", "fail-drive", "flip-bit", "bad-sector", "hot-plug", "lose-store-packets", "slow-store"),
    "relapse",
)


class _Site(HostCloud):
    operations = tuple(kind for kind in HostCloud.operations if kind not in ("snapshot", "drain", "change-image"))

    def __init__(self, kernel: Kernel, prefix: str, qemus: Guests) -> None:
        super().__init__(kernel, prefix, qemus)
        self.add_machines(2, guests_per_host=4)
        self.client, self.api = self._client, site_api.SiteApi(kernel.add_machine(f"{prefix}api"), self.connect)

    @property
    def link(self) -> SiteLink | None:
        spec = self.records(VMS, VmSpec).get(_VM)
        return reported(spec.site, self.store.store_id) if spec and spec.site else None

    @property
    def role(self) -> Role | None:
        return link.role if (link := self.link) else None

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

    @property
    def has_guest(self) -> bool:
        return any(qemu.process.machine.name.startswith(self.prefix) for qemu in self.qemus.processes)

    async def request(self, operation: Callable[..., Awaitable[object]], **options: bool) -> bool:
        """Run a command of ``plasma site`` for the VM, and return whether it was accepted."""
        with contextlib.suppress(PlasmaError):
            await operation(self.client, _SELECTION, **options)
            self.note(f"site-{operation.__name__}")
            return True
        return False

    async def adopt_orphans(self) -> None:
        """Adopt and start the VM if a restored store has forgotten it."""
        with contextlib.suppress(PlasmaError):
            for orphan in await list_orphans(self.client):
                await vms.start(self.client, (await adopt_disk(self.client, orphan.disk)).vm)
                self.note("site-vm-adopted")

    async def claimed_s(self) -> float:
        """Return the time up to which the standby has the data according to this site's status, or minus infinity."""
        view, now_s = await operations.read_view(self.client), self.kernel.world.now_s
        for spec, link in linked_vms(view.inventory):
            if (status := view.status(spec, link)).differing_bytes and not self.oracles[_VM].damaged:
                raise Violation("standby-current", f"a comparison has found {status.differing_bytes} differing bytes")
            if (lag_s := status.lag_s) is not None:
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
        self._hosts: list[host.Host] = []
        first, second = self._sites = [self._add_site(), self._add_site()]
        host.install(kernel, self._hosts)
        site_api.install(kernel)
        self.in_background(self._supervise())
        await first.launch(_VM)
        await self._pair(first, second)
        await operations.add(first.client, _SELECTION)
        await asyncio.sleep(kernel.rng.choice((0, 5, 5)))

    def _add_site(self) -> _Site:
        site = _Site(self.kernel, f"{chr(ord('a') + len(self._hosts) // 2)}-", self._qemus)
        self._hosts += site.hosts
        return site

    async def _pair(self, first: _Site, second: _Site) -> None:
        if not second.oracles:
            await second.launch()
            second.oracles = self.oracles = first.oracles
        for site in (first, second):
            site.api.start()
        token = await pairing.invite(first.client, first.api.address)
        await second.api.machine.processes[0].call(
            lambda: pairing.pair(second.connect(), token, second.api.address, {}, {})
        )
        for site in (first, second):
            site.begin_backups()
        site_api.set_link(self.kernel, *self.kernel.rng.choice(_LINKS))

    def _end_faults(self) -> None:
        self.kernel.network.heal_all()
        site_api.set_link(self.kernel)
        for site in self._sites:
            site.repair()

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
        source, standby = (site.link for site in self.by_role())
        if not source or not standby or (source.role, standby.role) != (Role.PRIMARY, Role.STANDBY):
            return f"the roles are {source and source.role} and {standby and standby.role}"
        return "" if knows(source, standby) else "the standby is from an earlier source"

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

    async def _switch_over(self, rng: random.Random) -> str:
        """Begin a switchover, which a fault of the primary site may meet."""
        if not await (site := self.by_role()[0]).request(operations.switch_over, dry_run=False):
            return "refused"
        self.note("switchover")
        kind = rng.choice(("burst", "slow-drive", "lose-store-packets", "lose-store-packets", "partition"))
        return f"accepted; {kind} {await site.steps[kind][1](site, rng)}"

    async def _compare(self, rng: random.Random) -> None:
        self.in_background(rng.choice(self.by_role()).request(operations.compare, repair=rng.random() < 0.5))

    async def _demote(self, rng: random.Random) -> None:
        """Demote a site by mistake. No flushed write may be lost, because no other site has taken over."""
        if not self._unsettled():
            await rng.choice(self.by_role()).request(operations.demote, dry_run=False)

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

    async def _promote(self, rng: random.Random, *, withdraws: bool = False) -> str:
        """Promote the standby after a disaster or by mistake. Then withdraw that, or demote the old primary."""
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
                old_oracle.abandon_damage()
                areas = servers[0].contents(disk, [area for each in AREAS.values() for area in each])
                self._judge("the promoted disk", areas, claimed_s)
                oracle = self.oracles[_VM] = self._qemus.oracles[qemu.uuid] = DiskOracle(_VM, areas)
                oracle.damaged |= old_oracle.damaged
                oracle.abandon_damage()
            return self.oracles[_VM]

        self._qemus.oracle_of, self._qemus.may_overlap_until_s = fork_at_boot, math.inf if is_mistaken else 0.0
        cleared = set(live_hosts((await operations.read_view(new.client)).inventory))
        await operations.promote(new.client, _SELECTION, dry_run=False)
        operator = asyncio.create_task(new.resume_as_advised(cleared))
        await self.eventually(
            "vm-runs", lambda: "the promoted VM has not started" * (self.oracles[_VM] is old_oracle), _RECOVERY_S
        )
        operator.cancel()
        if withdraws and await new.request(operations.withdraw, dry_run=False):
            await self.eventually("one-instance", lambda: "the withdrawn VM runs" * new.has_guest, _RECOVERY_S)
            self.oracles[_VM] = self._qemus.oracles[new.records(VMS, VmSpec)[_VM].uuid] = old_oracle
            self._qemus.oracle_of, self._qemus.may_overlap_until_s = oracle_of, 0.0
            await self._put_in_charge(old)
            return "and withdrawn"
        old.repair()
        await self._cut_link(rng)
        await self._give_up(old)
        self._qemus.oracle_of, self._qemus.may_overlap_until_s = oracle_of, 0.0
        self.note("mistaken-promotion" if is_mistaken else "promotion")
        return "by mistake" if is_mistaken else "after a power cut of the primary site"

    async def _give_up(self, site: _Site) -> None:
        async def keep_demoting() -> None:
            while site.role is not Role.STANDBY:
                await site.request(operations.demote, dry_run=False)
                await asyncio.sleep(1.0)

        def unfenced() -> str:
            return "the old primary is not fenced" if site.has_guest or site.role is not Role.FENCED else ""

        await self.eventually("one-instance", unfenced, _RECOVERY_S)
        await asyncio.wait([asyncio.create_task(keep_demoting())], timeout=_RECOVERY_S)
        await self.eventually("standby-returns", self._unsettled, 0.0)

    async def _put_in_charge(self, site: _Site) -> None:
        """End all faults, and give the commands that make this site the primary, because it has the newest data."""
        self._end_faults()
        (other,), deadline_s = {*self._sites} - {site}, self.kernel.world.now_s + _RECOVERY_S
        while self.kernel.world.now_s < deadline_s:
            await asyncio.sleep(4.0)
            if not self._unsettled() and site.role is Role.PRIMARY and site.has_guest:
                return
            if site.role is None:
                await site.adopt_orphans()
            await site.request(operations.add)
            await site.request(operations.resume if site.role in ACTIVE else operations.promote, dry_run=False)
            if self._unsettled():
                await other.request(operations.demote, dry_run=False)
        await self.eventually("standby-returns", self._unsettled, 0.0)

    async def _healthy_pair(self) -> list[_Site]:
        """End all faults, and return the primary site and the standby site if the VM runs."""
        await asyncio.sleep(max(site._armed_until_s for site in self._sites) - self.kernel.world.now_s)
        self._end_faults()
        await asyncio.sleep(2.0)
        return self.by_role() if not self._unsettled() and self.by_role()[0].has_guest else []

    async def _restore_site(self, rng: random.Random) -> str:
        """Restore the store of a site, which may thereby forget a switchover or a promotion."""
        if not (sites := await self._healthy_pair()):
            return "not attempted"
        choice = await (site := rng.choice(sites))._restore_store(rng)
        await asyncio.sleep(rng.uniform(0, 12))
        await self._put_in_charge(sites[0])
        return f"{site.prefix}store; {choice}"

    async def _rebuild_site(self, rng: random.Random) -> str:
        """Replace the standby site. A primary that was away cannot know of a promotion, and must not start."""
        if not (sites := await self._healthy_pair()):
            return "not attempted"
        (primary, lost), is_away = sites, rng.random() < 0.5
        for site in sites[not is_away :]:
            site.black_out(rng)
        for task in lost.tasks:
            task.cancel()
        primary.repair()
        await asyncio.sleep(_LEASES_END_S * is_away)
        self._sites = [primary, self._add_site()]
        await self._pair(*self._sites)
        await asyncio.sleep(10.0 * is_away)
        if is_away and self._qemus.executing(_VM):
            raise Violation("one-instance", "the VM has started by itself, although the lost site may have run it")
        await self._put_in_charge(primary)
        return "while the primary site is off" * is_away

    async def _suspend_replication(self, rng: random.Random) -> str:
        """Stop replicating the VM or unpair the sites, and undo that after a while."""
        if not (sites := await self._healthy_pair()):
            return "not attempted"
        unpairs = rng.random() < 0.5
        await (pairing.unpair(rng.choice(sites).client) if unpairs else sites[0].request(operations.remove))
        await sites[0]._burst(rng)
        await asyncio.sleep(rng.uniform(0, 8))
        if unpairs:
            await self._pair(*sites)
        await self._put_in_charge(sites[0])
        return "unpair" if unpairs else "remove"

    async def _resume_without_standby(self) -> None:
        """After an outage, a primary needs the operator's word if the other site has no record of it yet."""
        while self._sites[1].role is None:
            await self._sites[0].request(operations.resume, dry_run=False)
            await asyncio.sleep(10.0)

    async def finish(self) -> None:
        self._end_faults()
        self.in_background(self._resume_without_standby())
        await self.eventually("standby-returns", self._unsettled, _RECOVERY_S)
        for site in self.by_role():
            await site.finish()
        recovered_s = self.kernel.world.now_s
        while await self._read_standby(self.by_role()[0]) < recovered_s:
            if self.kernel.world.now_s > recovered_s + _RECOVERY_S:
                raise Violation("standby-returns", f"the standby has not caught up after {_RECOVERY_S:g} s")
            await asyncio.sleep(5.0)

    step_counts, pauses_s = (4, 10), HostCloud.pauses_s
    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        **{kind: _at_one_site(kind) for kind in _LOCAL_STEPS},
        "cut-link": (3, _cut_link),
        "kill-api": (2, _kill_api),
        "switch-over": (4, _switch_over),
        "inspect-standby": (4, _inspect_standby),
        "promote": (1, _promote),
        "withdraw": (0.5, lambda cloud, rng: cloud._promote(rng, withdraws=True)),
        "demote": (0.3, _demote),
        "compare": (1, _compare),
        "restore-site": (1.5, _restore_site),
        "rebuild-site": (1, _rebuild_site),
        "suspend-replication": (0.5, _suspend_replication),
    }


async def _read_snapshot(client: Client, spec: VmSpec) -> dict[int, bytes]:
    async with snapshot_or_now(client, spec, "", "for a rehearsal", None, no_progress) as snapshot:
        for place in (await image_servers(client, spec.pool, None))[spec.pool]:
            if place.server in snapshot.holders:
                async with open_volumes(place, ReadSnapshot(id=snapshot.id)) as volumes:
                    return await read_areas(volumes, {})
    raise PlasmaError("no server of the snapshot is online")
