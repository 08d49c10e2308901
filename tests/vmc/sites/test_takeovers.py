"""An operator's mistakes and a VM's life at two sites, with the real coordinators in virtual time."""

import asyncio
import contextlib
import time
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace
from virtual_cloud import (
    COPIES,
    COPIES_KEY,
    EXPORT_KEY,
    OWNER,
    OWNER_KEY,
    SIZE,
    SIZES,
    SPEC,
    SPEC_KEY,
    UUID,
    VirtualCloud,
    erase,
)
from vm_cluster import Cluster

from plasmacloud.backup.jobs.model import JOBS, BackupJob, JobSettings
from plasmacloud.client import missing
from plasmacloud.common.network_model.nics import Nic as Address
from plasmacloud.common.network_model.records import TOPOLOGY
from plasmacloud.common.network_model.state import read_state
from plasmacloud.control.conditions import encode_report, report_key
from plasmacloud.identity.records import Binding
from plasmacloud.operations.api.site_provisions import read_provisions
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.devices import Devices, Nic
from plasmacloud.vmc.model.host_health import HEARTBEAT_SOURCE
from plasmacloud.vmc.model.invariant_alerts import InvariantError
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import ALIVE, HOSTS, VMS, HostRecord, VmSpec
from plasmacloud.vmc.model.site_roles import JOURNAL, TOMBSTONES, Role, SiteLink
from plasmacloud.vmc.model.vm_definitions import VmDefinition
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.machine_loss import MachineLosses
from plasmacloud.vmc.service.requests.rename import rename
from plasmacloud.vmc.sites import coordinator, operations, pairing, rehearsal, standbys
from plasmacloud.vmc.sites.follower import Site
from plasmacloud.vmc.sites.peer import Peer, SiteAddress
from plasmacloud.vmc.sites.records import PEER, SETTINGS, Observations, SiteError, SiteSelection, SiteSettings
from plasmacloud.vmc.sites.security_groups import follow_rules
from plasmacloud.vmc.sites.status import describe_lacks, site_status
from plasmacloud.vmc.storage.shared.images.rounds import Contents
from support.virtual_time import in_virtual_time, running

ALL, WEB, FENCE = SiteSelection(all=True), SiteSelection(vms=("web",)), missing("next coordinator")
DB = replace(SPEC, name="db", uuid="f" + UUID[1:])


class Cloud(VirtualCloud):
    def __init__(self):
        super().__init__()
        self.boot("first")

    def boot(self, incarnation):
        self.incarnation = incarnation
        self.write(ALIVE + "h1", {"incarnation": incarnation})
        host = HostRecord(
            name="h1",
            boot_id="",
            incarnation=incarnation,
            cpus=4,
            memory_mib=100,
            hardware=SPEC.hardware,
            accelerator="tcg",
            qemu="9",
        )
        self.write(HOSTS + "h1", records.encode_record(host))
        self.write(report_key("h1", HEARTBEAT_SOURCE), encode_report([]))

    def provide(self, spec, role):
        link = SiteLink(role=role, promotions=("start",), store_id=f"{self.store_id:x}", term=role.value, resume=True)
        is_primary = role is Role.PRIMARY
        link = replace(link, hosts=("first",), has_run=True) if is_primary else link
        self.write(VMS + spec.name, replace(spec, site=link, running=is_primary, starts=1))
        self.write(
            records.COPIES + spec.disk,
            replace(COPIES, vm=spec.name, uuid=spec.uuid, volumes={"data": SIZE, JOURNAL: SIZE}),
        )

    def vm(self, name):
        return self.read(VMS + name, VmSpec)

    def may_run(self, name="web"):
        spec = self.vm(name)
        return spec.running and (spec.site is None or self.incarnation in spec.site.hosts)

    async def site_status(self):
        view = await operations.read_view(self)
        return site_status(view.inventory, view.state, time.time_ns())

    async def item(self):
        return next(item for item in (await self.site_status()).items if item.name == "web")

    async def delete_web(self):
        await vms.delete(self, "web", force=True)
        erase(SPEC_KEY, OWNER_KEY, EXPORT_KEY, COPIES_KEY)(self)

    async def ask(self, request, selection=ALL):
        result = await request(self, selection, dry_run=False)
        await settle()
        return result


class Link:
    """Connects two sites. A follower only reports progress, except for the guests that are ``shutting_down``."""

    def __init__(self, a, b):
        self.clouds, self.is_up, self.shutting_down, self.created = {"a": a, "b": b}, True, set(), set()

    def pair(self, **settings):
        for own, other in ("ab", "ba"):
            self.clouds[own].write(
                SETTINGS, SiteSettings(paired=True, lag_target_s=3600, **{"shares_settings": True} | settings)
            )
            self.clouds[own].write(
                PEER, pairing.PeerRecord(SiteAddress(urls=("http://site.invalid",), secret=other), "")
            )

    async def request(self, peer, _method, _kind, _body=None, query=""):
        other = self.clouds[peer.address.secret]
        if not self.is_up or not other.read(PEER):
            raise SiteError("no answer")
        return await operations.read_report(other, InventoryReader(), query.partition("=")[2])

    async def follow(self, site, uuid, progress):
        if uuid not in site.specs:
            self.created.add(uuid)
        while uuid in site.specs and (source := site.report.link(uuid)):
            progress.term, progress.data_ns = site.specs[uuid].site.term, time.time_ns()
            progress.drained = source.term if source.role is Role.DRAINING and uuid not in self.shutting_down else ""
            await asyncio.sleep(1)


async def settle():
    await asyncio.sleep(8)


@contextlib.asynccontextmanager
async def two_sites(*specs, **settings):
    async def coordinate(cloud):
        while True:
            if cloud.read(SETTINGS):
                async with cloud.mirror(["/"]) as mirror:
                    task = coordinator.Coordinator(Site(cloud, None, FENCE), mirror, cloud.store_id, Observations())
                    await task.run(mock.AsyncMock(return_value=()), read_provisions)
            await asyncio.sleep(1)

    link = Link(a := Cloud(), b := Cloud())
    link.pair(**settings)
    for spec in specs or [SPEC]:
        a.provide(spec, Role.PRIMARY)
        b.provide(spec, Role.STANDBY)
    with (
        mock.patch.object(Peer, "request", autospec=True, side_effect=link.request),
        mock.patch.object(coordinator, "follow", link.follow),
    ):
        async with running(coordinate(a), coordinate(b)):
            await settle()
            yield a, b, link


@pytest.mark.parametrize("at_both", [False, True])
@in_virtual_time
async def test_the_outdated_vm_stays_off_through_an_unpairing_and_a_new_pairing(at_both):
    async with two_sites() as (a, b, link):
        link.is_up = False
        await b.ask(operations.promote)
        a.boot("second")
        for cloud in (b, a) if at_both else (b,):
            await pairing.unpair(cloud)
        await settle()
        assert (a.may_run(), b.may_run(), b.spec.site) == (False, True, None)
        link.pair()
        link.is_up = True
        await settle()
        assert (a.spec.site.role, b.may_run()) == (Role.FENCED, True)
        assert "plasma site replicate web` here" in (await b.item()).problem
        await operations.add(b, WEB)
        await a.ask(operations.demote)
        assert (await b.site_status()).is_healthy


@pytest.mark.parametrize("has_tombstone", [True, False])
@in_virtual_time
async def test_a_vm_that_the_other_site_no_longer_has_starts_only_on_request(has_tombstone):
    async with two_sites() as (a, b, link):
        link.is_up = False
        await b.ask(operations.promote)
        await b.delete_web()
        if not has_tombstone:
            b.erase(TOMBSTONES + UUID)
        a.boot("second")
        await settle()
        link.created.clear()  # A follower achieves nothing while the link is down.
        link.is_up = True
        await settle()
        assert not a.may_run()
        assert ("deleted" in (await a.item()).problem) == has_tombstone
        assert not link.created
        await a.ask(operations.resume, WEB)
        assert (a.may_run(), link.created) == (True, {UUID})


@pytest.mark.parametrize(("undo", "role"), [(operations.withdraw, Role.FENCED), (operations.demote, Role.STANDBY)])
@in_virtual_time
async def test_a_promotion_that_is_undone_behind_a_cut_link_never_stops_the_first_site(undo, role):
    async with two_sites() as (a, b, link):
        link.is_up, before = False, a.spec
        await b.ask(operations.promote)
        await b.ask(undo, WEB)
        link.is_up = True
        await settle()
        assert (a.spec, b.spec.site.role, b.may_run()) == (before, role, False)


@in_virtual_time
async def test_a_promotion_that_has_fenced_the_other_site_cannot_be_withdrawn():
    async with two_sites() as (_, b, _):
        await b.ask(operations.promote)
        with pytest.raises(SiteError, match="no promotion that is unknown"):
            await b.ask(operations.withdraw)


@in_virtual_time
async def test_resuming_starts_only_the_vms_of_this_site():
    async with two_sites() as (a, _, link):
        a.provide(DB, Role.STANDBY)
        link.is_up = False
        a.boot("second")
        await a.ask(operations.resume)
        assert (a.may_run(), a.vm("db").site.role) == (True, Role.STANDBY)


@in_virtual_time
async def test_the_standby_of_a_deleted_vm_retires_and_vacates_its_name_but_that_of_a_missing_vm_does_not():
    async with two_sites(SPEC, DB) as (a, b, _):
        await a.delete_web()
        a.erase(VMS + "db")
        await settle()
        assert (await b.site_status()).summary.endswith("1 of 1.")
        assert [item.name for item in await b.ask(operations.promote)] == ["db"]
        a.provide(replace(SPEC, uuid="e" + UUID[1:]), Role.PRIMARY)
        await settle()
        assert (b.spec, b.vm("web-old-01234567").site.role) == (None, Role.RETIRED)
        await b.ask(operations.promote, SiteSelection(vms=("web-old-01234567",)))
        assert b.may_run("web-old-01234567")


@in_virtual_time
async def test_a_tombstone_is_kept_until_it_has_expired_and_the_other_site_has_no_use_for_it():
    async with two_sites() as (a, b, link):
        link.is_up = False
        await a.delete_web()
        a.edit(TOMBSTONES + UUID, expires_ns=1)
        await settle()
        link.is_up = True
        await settle()
        assert (b.spec.site.role, a.keys(TOMBSTONES)) == (Role.RETIRED, [])


@in_virtual_time
async def test_standbys_follow_vms_that_swap_their_names():
    async with two_sites(SPEC, DB) as (a, b, _):
        for name, new_name in (("web", "swap"), ("db", "web"), ("swap", "db")):
            await vms.stop(a, name)
            await rename(a, name, new_name)
        await settle()
        assert (b.vm("db").uuid, b.vm("web").uuid) == (UUID, DB.uuid)


@pytest.mark.parametrize("shares_settings", [True, False])
@in_virtual_time
async def test_after_a_switchover_the_rules_select_only_new_and_lasting_vms(shares_settings):
    async with two_sites(shares_settings=shares_settings) as (a, b, _):
        await operations.add(a, SiteSelection(projects=("default",)))
        await a.ask(operations.switch_over)
        names = {"earlier": 1, "later": time.time_ns(), "boot-check-1": time.time_ns()}
        for name, created_ns in names.items():
            b.write(VMS + name, replace(DB, name=name, uuid=name, created_ns=created_ns))
        await settle()
        assert [name for name in names if b.vm(name).site] == ["later"] * shares_settings


@pytest.mark.parametrize("order", [{"after": ("db",)}, {"priority": -1}], ids=str)
@in_virtual_time
async def test_a_switchover_starts_a_vm_only_after_a_slow_predecessor(order):
    async with two_sites(replace(SPEC, memory_mib=1, **order), DB) as (a, b, link):
        link.shutting_down.add(DB.uuid)
        assert {item.name: item.start_order for item in await a.ask(operations.switch_over)} == {"db": 1, "web": 2}
        await asyncio.sleep(20)
        assert not b.may_run()
        link.shutting_down.clear()
        await settle()
        assert (b.may_run(), b.may_run("db")) == (True, True)


@in_virtual_time
async def test_a_switchover_skips_a_vm_without_a_disk_and_does_not_boot_a_guest_that_had_powered_off():
    async with two_sites() as (a, _, _):
        a.provide(DB, Role.PRIMARY)
        a.erase(records.COPIES + DB.disk)
        a.write(OWNER_KEY, replace(OWNER, starts=1))
        assert [item.role for item in await a.ask(operations.switch_over)] == ["primary", "skipped"]
        assert (a.spec.site.role, a.spec.site.resume) == (Role.STANDBY, False)


@in_virtual_time
async def test_a_small_site_accepts_one_vm_that_fits():
    async with two_sites(SPEC, DB) as (a, b, _):
        assert (await a.item()).cannot_run
        with pytest.raises(SiteError, match="could not run"):
            await a.ask(operations.switch_over)
        await rehearsal.begin(b, None, WEB, 1, dry_run=True)
        await a.ask(operations.switch_over, WEB)
        assert b.may_run()


@pytest.mark.parametrize(("memory_mib", "is_ended"), [(64, True), (16, False)])
@in_virtual_time
async def test_a_promotion_ends_only_a_rehearsal_that_is_in_its_way(memory_mib, is_ended):
    async with two_sites() as (_, b, _):
        b.write(
            VMS + "db",
            replace(DB, memory_mib=memory_mib, site=replace(b.spec.site, role=Role.REHEARSAL, expires_ns=1 << 62)),
        )
        b.write(records.OWNERS + "db", replace(OWNER, uuid=DB.uuid, host="h1", incarnation="first"))
        await b.ask(operations.promote)
        assert b.vm("db").deleted == is_ended


@in_virtual_time
async def test_both_sites_report_what_the_standby_lacks_and_that_its_drives_have_failed():
    async with two_sites() as (a, b, _):
        for cloud, user, project in ((a, "ann", "default"), (a, "bob", "*"), (b, "bob", "default"), (a, "eve", "shop")):
            cloud.write((binding := Binding(project=project, subject=user, role="admin")).key, binding)
        a.write(JOBS + "nightly", BackupJob(name="nightly", id="1", settings=JobSettings(at="02:00"), created_ns=1))
        for server in "ab":
            b.edit(f"{records.SERVERS}default/{server}", problem="I/O error")
        await asyncio.sleep(20)
        for item in (await a.item(), await b.item()):
            assert describe_lacks([item]) == ["after a takeover, web would lack the user ann, a backup job"]
            assert (item.lag_s, "no working drive" in item.problem) == (None, True)


async def receive(cloud, source, name="web", **networks):
    contents = Contents(SIZES, msgspec.json.encode(VmDefinition(source)))
    return await standbys.apply_definition(cloud, cloud.vm(name), contents, SiteSettings(networks=networks), FENCE)


@in_virtual_time
async def test_each_nic_returns_to_its_own_network_unless_a_user_has_moved_it():
    a, b = Cloud(), Cloud()
    a.provide(replace(SPEC, segment="lan", devices=Devices(nics=(Nic(slot=1, network="dmz"),))), Role.PRIMARY)
    b.provide(SPEC, Role.STANDBY)
    before = a.spec
    for target in ("far", "farther"):
        assert (await receive(b, a.spec, lan=target, dmz=target)).segment == target
        b.edit(SPEC_KEY, site=replace(b.spec.site, has_run=True))
        await standbys.prepare_volumes(a, a.spec, SIZES)
        assert replace(await receive(a, b.spec, far="wrong"), site=before.site) == before
    assert (await receive(a, replace(b.spec, segment="new"), new="mapped")).segment == "mapped"


@in_virtual_time
async def test_a_standby_follows_the_protection_of_its_source_and_keeps_its_own():
    (cloud := Cloud()).provide(SPEC, Role.STANDBY)
    source = cloud.spec
    for wanted in (True, False):
        assert (await receive(cloud, replace(source, deletion_protection=wanted))).deletion_protection == wanted
    cloud.edit(SPEC_KEY, deletion_protection=True)
    assert (await receive(cloud, source)).deletion_protection


@in_virtual_time
async def test_a_successor_gets_the_address_of_a_retired_standby():
    cloud, segment = Cloud(), str(Address("ovn", "lan", "10.0.0.5", 24))
    cloud.write(
        TOPOLOGY,
        {"network": {"lan": {"subnet": "10.0.0.0/24", "backend": "ovn"}}, "group": {"ssh": {"members": ["db"]}}},
    )
    cloud.provide(replace(DB, segment=segment), Role.RETIRED)
    cloud.provide(SPEC, Role.STANDBY)
    assert (await receive(cloud, replace(cloud.spec, segment=segment))).segment == segment


@pytest.mark.parametrize(("size", "volume_id", "gone"), [(1, "new", {"data"}), (1, "old", set()), (SIZE, "new", set())])
@in_virtual_time
async def test_a_volume_is_dropped_only_if_the_source_has_replaced_it_by_a_smaller_one(size, volume_id, gone):
    committed = Contents(SIZES, b"definition", volume_ids={"data": "old"})
    offered = Contents(dict.fromkeys(SIZES, size), volume_ids={"data": volume_id})
    assert await standbys.replaced_volumes(Cloud(), SPEC, committed, offered) == gone


@in_virtual_time
async def test_a_change_of_role_without_grounds_is_refused():
    (cloud := Cloud()).provide(SPEC, Role.PRIMARY)
    with pytest.raises(InvariantError, match="drained-before-standby"):
        await standbys.set_link(cloud, cloud.spec, replace(cloud.spec.site, role=Role.STANDBY))
    assert cloud.may_run()


def test_a_host_must_not_die_while_no_other_is_cleared_for_its_vm():
    cluster = Cluster(hosts=2)
    cluster.boot("h1")
    cluster.launch("web", site=SiteLink(role=Role.PRIMARY, hosts=("2",)))
    cluster.settle()
    (risk,) = MachineLosses(InventoryReader().read(cluster.store.view), None, None).risks("h1")
    assert risk.why.startswith("web would wait, because the other site")


@pytest.mark.parametrize(
    ("role", "edited", "expected"),
    [
        (Role.STANDBY, None, ("tcp/22 from 10.0.0.0/8",)),
        (Role.STANDBY, ["icmp"], ("icmp",)),
        (Role.PRIMARY, None, ("any",)),
    ],
    ids=["only standbys", "edited here", "a member of this site"],
)
@in_virtual_time
async def test_a_tightened_security_group_reaches_the_second_site_unless_it_is_that_sites_own(role, edited, expected):
    def write_group(allow):
        network = {"lan": {"subnet": "10.0.0.0/24", "backend": "ovn"}}
        cloud.write(TOPOLOGY, {"network": network, "group": {"ssh": {"members": ["web"], "allow": allow}}})

    async def receive_rules(*allow):
        await follow_rules(cloud, msgspec.json.encode(VmDefinition(SPEC, groups={"ssh": {"allow": allow}})))

    (cloud := Cloud()).provide(replace(SPEC, segment=str(Address("ovn", "lan", "10.0.0.5", 24))), role)
    write_group(["any"])
    await receive_rules("any")
    if edited:
        write_group(edited)
    await receive_rules("tcp/22 from 10.0.0.0/8", "tcp/5432 from unknown")
    assert (await read_state(cloud)).confirmed.group["ssh"].allow == expected
