"""The pure decisions around standbys: their status, their specs, their starts and their rehearsal copies."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import msgspec
import pytest
from msgspec.structs import replace

from plasmacloud.backup.coverage import vms_with_disks
from plasmacloud.backup.services import vm_restore
from plasmacloud.operations.health.sites import site_conditions
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.model.devices import Devices, Disk, Nic
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.network_names import ip_address, network_of, nics_of, uses_switch
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec, Volume
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.site_roles import TOMBSTONES, Role, SiteLink, after_report, with_survivors
from plasmacloud.vmc.model.site_specs import with_forgotten_link
from plasmacloud.vmc.model.start_order import in_start_order
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service.visibility import _visible_value
from plasmacloud.vmc.service.vms import VmError
from plasmacloud.vmc.sites import operations, records, rehearsal, standbys
from plasmacloud.vmc.sites.capacity import unplaceable
from plasmacloud.vmc.sites.peer import SiteAddress
from plasmacloud.vmc.sites.status import site_status
from plasmacloud.vmc.sites.transfer import Throttle
from plasmacloud.vmc.storage.builtin.decisions.site_steps import may_start
from support.memory_store import MemoryClient

S = 10**9
PRIMARY = SiteLink(role=Role.PRIMARY, promotions=("p",), store_id="1", hosts=("h1",))
STANDBY = replace(PRIMARY, role=Role.STANDBY, term="t", resume=True)
SPEC = VmSpec(name="db", uuid="0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5", image="debian", running=False, site=PRIMARY)


def inventory_of(spec, **fields):
    return Inventory(hosts={}, pools={}, vms={spec.name: Vm(name=spec.name, spec=spec)}, **fields)


def state_with(other, now_s, **progress):
    """Return records in which the other site, whose clock is far ahead, has reported a lag of 2 s at 100 s."""
    standby = records.StandbyProgress(**{"term": "t", "data_ns": 9998 * S} | progress)
    theirs = records.SiteProgress(at_ns=10_000 * S, standbys={SPEC.uuid: standby})
    report = records.SiteReport(now_ns=10_000 * S, vms={SPEC.uuid: records.ReportedVm("db", other)}, progress=theirs)
    observed = records.Observations(progress=records.SiteProgress(at_ns=now_s * S), peer=report, heard_ns=100 * S)
    return records.SiteState(records.SiteSettings(paired=True), observed)


@pytest.mark.parametrize(
    ("own", "other", "now_s", "progress", "lag_s", "problem", "is_failure"),
    [
        (PRIMARY, STANDBY, 101, {}, 2, "", False),
        (PRIMARY, STANDBY, 160, {}, 62, "more than 30s behind", False),
        (PRIMARY, STANDBY, 101, {"term": "earlier"}, None, "no complete standby", False),
        (PRIMARY, STANDBY, 101, {"unfit": "no network"}, 2, "could not run: no network", False),
        (replace(PRIMARY, promotions=("new",)), STANDBY, 101, {}, None, "earlier source", False),
        (replace(PRIMARY, promotions=("p", "q")), PRIMARY, 101, {}, None, "has not acknowledged", True),
        (replace(PRIMARY, promotions=("q",)), PRIMARY, 101, {}, None, "both sites", True),
        (replace(PRIMARY, role=Role.FENCED), PRIMARY, 101, {}, None, "fenced", True),
    ],
)
def test_the_status_reports_the_lag_and_raises_a_condition(own, other, now_s, progress, lag_s, problem, is_failure):
    inventory, state = inventory_of(replace(SPEC, site=own)), state_with(other, now_s, **progress)
    (item,) = site_status(inventory, state, now_s * S).items
    assert item.lag_s == lag_s
    assert problem in item.problem
    now = Snapshot(inventory=inventory, disks=inventory.replicas, moves={}, store=None, now_ns=now_s * S, site=state)
    assert [condition.down for condition in site_conditions(now)] == [is_failure] * bool(problem)


@pytest.mark.parametrize(
    ("own", "running", "other", "progress", "obstacle"),
    [
        (PRIMARY, False, STANDBY, {"term": "earlier"}, ""),
        (PRIMARY, False, STANDBY, {"term": "earlier", "problem": "the pool is full"}, "the pool is full"),
        (replace(PRIMARY, promotions=("p", "q")), False, PRIMARY, {}, ""),
        (replace(PRIMARY, promotions=("p", "q")), True, PRIMARY, {}, "plasma site resume db"),
    ],
)
def test_a_problem_that_every_change_of_roles_has_is_no_obstacle(own, running, other, progress, obstacle):
    inventory = inventory_of(replace(SPEC, site=own, running=running))
    (item,) = site_status(inventory, state_with(other, 101, **progress), 101 * S).items
    assert item.problem
    assert obstacle in item.obstacle
    assert bool(item.obstacle) == bool(obstacle)


def test_the_summary_has_the_highest_lag_of_all_services_and_hidden_vms_are_left_out():
    services = (records.Replicated(kind="bucket", name="photos", role="primary", lag_s=7.0),)
    status = site_status(inventory_of(SPEC), state_with(STANDBY, 101), 101 * S, services)
    assert "the last 7.0s" in status.summary
    assert status.reduced_to(lambda _: False).items == services


def test_the_raw_records_name_no_hidden_vm():
    actor = SimpleNamespace(may=lambda *_: False, may_in=lambda *_: True)
    value = msgspec.json.encode(state_with(STANDBY, 101, problem="db has no disk").observed)
    assert b'"db' not in _visible_value({}, records.OBSERVATIONS, value, actor, None, None)


def test_a_selected_vm_on_ceph_is_refused_by_name():
    replicas = ReplicaStatus({"s": DiskServer(name="s", pool="default", address="", backend="Ceph")}, {})
    state = records.SiteState(records.SiteSettings(projects=("default",)))
    (item,) = site_status(inventory_of(replace(SPEC, site=None), replicas=replicas), state, 0).items
    assert item.problem.startswith("db ")
    assert "rbd-mirror" in item.problem


def test_a_standby_whose_pool_is_offline_cannot_run():
    assert "offline" in unplaceable(inventory_of(replace(SPEC, site=STANDBY)))[SPEC.uuid]


def test_a_disk_opens_only_for_a_primary_that_this_store_has_confirmed_or_for_a_migration():
    owner = Owner(uuid=SPEC.uuid, generation=2, phase=Phase.FENCING)
    assert may_start(SPEC, owner, 1)
    assert not may_start(SPEC, owner, 2)
    assert not may_start(replace(SPEC, site=STANDBY), owner, 1)
    assert may_start(SPEC, replace(owner, next_generation=2), 2)


def test_a_restarted_host_is_allowed_only_once_an_allowed_host_has_outlived_any_stale_lease():
    assert with_survivors(PRIMARY, {"h1", "h2"}, set()) == PRIMARY
    assert with_survivors(PRIMARY, {"h2"}, {"h2"}) == PRIMARY
    assert with_survivors(PRIMARY, {"h1", "h2"}, {"h2"}).hosts == ("h1", "h2")


def test_a_standby_attaches_only_the_volumes_of_its_last_round():
    own = replace(SPEC, site=STANDBY, pool="far", volumes=(Volume(name="data"), Volume(name="old")))
    devices = Devices(disks=(Disk(volume="data", slot=1), Disk(volume="pending", slot=2)))
    source = replace(SPEC, cpus=4, running=True, devices=devices, volumes=(Volume(name="data"), Volume(name="pending")))
    spec = standbys.merged(own, source, {"": 1, "data": 1})
    assert (spec.cpus, spec.pool, spec.running, spec.devices.drive_volumes) == (4, "far", False, ("data",))
    assert {volume.name: volume.deleted for volume in spec.volumes} == {"data": False, "old": True}


@pytest.mark.parametrize("segment", ["ovn:lan:10.0.0.5/24", "bridge:br0", "lan"])
def test_a_rehearsal_copy_keeps_its_addresses_and_has_no_nic_with_an_uplink(segment):
    nics = Nic(slot=1, network="user"), Nic(slot=2, network="bridge:br0", vlan=7)
    spec = replace(SPEC, segment=segment, devices=Devices(nics=nics))
    copy = rehearsal.isolated(spec, "token", {spec.uuid[:8]})
    assert all(uses_switch(nic) and network_of(nic.network).startswith("rehearsal-") for nic in nics_of(copy))
    assert [it.mac_address(copy.uuid) for it in nics_of(copy)] == [it.mac_address(spec.uuid) for it in nics_of(spec)]
    assert ip_address(spec) in ("", ip_address(copy))
    assert copy.uuid != copy.instance_id == spec.uuid


def test_vms_are_promoted_after_their_dependencies():
    web = replace(SPEC, name="web", after=("db", "gone"), priority=5)
    assert in_start_order([web, SPEC]) == [SPEC, web]


def test_the_bandwidth_limit_is_shared_and_saves_up_no_idle_time():
    throttle = Throttle(1000)
    assert [round(throttle.delay_s(1000, now_s)) for now_s in (50, 50, 90)] == [1, 2, 1]


def test_the_source_cannot_fill_a_standby_from_a_snapshot_at_this_site():
    source = replace(SPEC, devices=Devices(tpm=True), volumes=(Volume(name="tpm-state", image="snapshot:" + "0" * 16),))
    assert standbys.merged(replace(SPEC, site=STANDBY), source, {"": 1}).volumes == (Volume(name="tpm-state"),)


@pytest.mark.parametrize("with_cluster", [False, True])
def test_the_standby_of_a_stopped_vm_starts_only_if_that_vm_stopped_with_its_cluster(with_cluster):
    source = replace(SPEC, site=replace(PRIMARY, resume=with_cluster))
    assert standbys.merged(replace(SPEC, site=STANDBY), source, {"": 1}).site.resume == with_cluster


def test_reported_urls_extend_the_known_ones_unless_they_are_invalid_or_lack_tls():
    address = SiteAddress(urls=("https://a", "https://b"), secret="")
    assert address.with_reported(("https://b", "http://c", "https://c:port", "https://0.0.0.0")) == address
    assert address.with_reported(("https://c",)).urls == ("https://c", *address.urls)
    assert replace(address, pinned=True).with_reported(("https://c",)).urls == address.urls
    assert len(address.with_reported(tuple(f"https://n{it}" for it in range(200))).urls) == 10


@pytest.mark.parametrize("running", [False, True])
def test_a_restored_vm_that_runs_beside_the_primary_at_the_other_site_is_a_failure(running):
    inventory = inventory_of(replace(SPEC, site=None, running=running))
    assert [it.is_urgent for it in site_status(inventory, state_with(PRIMARY, 101), 101 * S).items] == [running]


@pytest.mark.parametrize("role", [Role.PRIMARY, Role.DRAINING, Role.STANDBY])
def test_a_lasting_link_outage_is_a_failure_only_during_a_switchover(role):
    state = state_with(STANDBY, 200)
    state = replace(state, observed=replace(state.observed, peer_problem="no answer"))
    (item,) = site_status(inventory_of(replace(SPEC, site=replace(PRIMARY, role=role))), state, 200 * S).items
    assert item.is_urgent == (role is not Role.PRIMARY)


@pytest.mark.parametrize("role", [Role.STANDBY, Role.REHEARSAL])
def test_backups_cover_standbys_but_not_the_copies_of_a_rehearsal(role):
    owner = Owner(uuid=SPEC.uuid, generation=1, phase=Phase.STOPPED)
    vm = Vm(name="db", spec=replace(SPEC, site=SiteLink(role=role)), owner=owner)
    assert bool(vms_with_disks(Inventory(hosts={}, pools={}, vms={"db": vm}))) == (role is Role.STANDBY)


DETACHED = SiteLink(role=Role.DETACHED, promotions=("p",))
TOMBSTONE = {TOMBSTONES + SPEC.uuid: replace(DETACHED, role=Role.DELETED)}


def reported(link):
    peer = records.SiteReport(former={SPEC.uuid: records.ReportedVm("", link)})
    return {records.OBSERVATIONS: records.Observations(peer=peer)}


def restore(old, uuid=SPEC.uuid, in_store=None, stored=()):
    """Return whether a VM runs after its restore under this UUID, and its link."""

    async def main():
        client = MemoryClient()
        for key, record in dict(stored).items():
            await client.put(key, msgspec.json.encode(record))
        job = vm_restore.VmRestore(client, None, lambda _: None, site=in_store)
        await job._create(vm_restore.SavedVm(old, None), replace(old, uuid=uuid), vm_restore.Txn())

    with patch.object(vm_restore.vm_service, "create") as create:
        asyncio.run(main())
    return create.call_args.args[1].running, create.call_args.kwargs["site"]


@pytest.mark.parametrize(
    ("in_backup", "in_store", "stored"),
    [
        (PRIMARY, None, {}),
        (STANDBY, None, {}),
        (None, PRIMARY, {}),
        (None, None, TOMBSTONE),
        (None, None, {TOMBSTONES + SPEC.uuid[:6] + "00" + SPEC.uuid[8:]: replace(DETACHED, role=Role.DISCARDED)}),
        (None, None, reported(DETACHED)),
        (DETACHED, None, TOMBSTONE | reported(replace(DETACHED, promotions=("p", "q")))),
    ],
)
def test_a_restored_vm_stays_fenced_whatever_the_other_site_reports_but_a_copy_starts(in_backup, in_store, stored):
    old = replace(SPEC, running=True).with_site_link(in_backup)
    running, link = restore(old, SPEC.uuid, in_store, stored)
    assert (running, link.resume) == (False, True)
    for peer in (None, STANDBY, replace(PRIMARY, promotions=("p", "q"))):
        assert after_report(link, peer, "", 1, ("h1",)).role is Role.FENCED
    assert restore(old, "f" + old.uuid[1:], in_store, stored) == (True, None)


@pytest.mark.parametrize(
    ("in_backup", "stored"), [(DETACHED, TOMBSTONE), (None, {TOMBSTONES + SPEC.uuid[:-1] + "0": DETACHED})]
)
def test_a_restored_vm_starts_if_it_has_not_been_replicated_since_its_backup(in_backup, stored):
    assert restore(replace(SPEC, running=True).with_site_link(in_backup), stored=stored) == (True, None)


@pytest.mark.parametrize(
    ("verb", "role", "outdated", "current"),
    [
        ("switch_over", Role.PRIMARY, state_with(STANDBY, 101, problem="the volume was removed"), STANDBY),
        ("demote", Role.FENCED, state_with(replace(PRIMARY, role=Role.PROMOTING), 101), PRIMARY),
        ("compare", Role.PRIMARY, state_with(replace(STANDBY, role=Role.FENCED), 101), STANDBY),
    ],
)
def test_a_request_is_refused_only_if_later_reports_still_show_the_obstacle(verb, role, outdated, current, monkeypatch):
    def request(within_s, *states):
        inventory = inventory_of(replace(SPEC, site=replace(PRIMARY, role=role)))
        views = [operations.SiteView(inventory, state, 1) for state in states]
        monkeypatch.setattr(operations, "read_view", AsyncMock(side_effect=views))
        monkeypatch.setattr(operations, "_REPORT_S", within_s)
        options = {"repair" if verb == "compare" else "dry_run": False}
        asyncio.run(getattr(operations, verb)(None, records.SiteSelection(vms=("db",)), **options))

    monkeypatch.setattr(operations, "time", SimpleNamespace(time_ns=lambda: 101 * S))
    monkeypatch.setattr(operations, "_POLL_S", 0)
    monkeypatch.setattr(standbys, "set_link", set_link := AsyncMock())
    with pytest.raises(records.SiteError, match=r"cannot be|not confirmed"):
        request(0, outdated, outdated)
    set_link.assert_not_called()
    request(3600, outdated, outdated, state_with(current, 101))
    set_link.assert_called_once()


def test_a_protected_vm_is_not_demoted(monkeypatch):
    inventory = inventory_of(replace(SPEC, deletion_protection=True, site=replace(PRIMARY, role=Role.FENCED)))
    view = operations.SiteView(inventory, state_with(PRIMARY, 101), 1)
    monkeypatch.setattr(operations, "read_view", AsyncMock(return_value=view))
    with pytest.raises(VmError, match="db has deletion protection"):
        asyncio.run(operations.demote(None, records.SiteSelection(vms=("db",)), dry_run=True))


@pytest.mark.parametrize(("saved", "role", "running"), [(PRIMARY, Role.PRIMARY, True), (STANDBY, Role.FENCED, False)])
def test_a_store_from_before_the_replication_gets_the_link_back_and_cannot_start_the_vm(saved, role, running):
    spec = with_forgotten_link(replace(SPEC, site=None, running=True), saved, store_id=2)
    assert (spec.site.role, spec.site.promotions, spec.running) == (role, saved.promotions, running)
    assert not may_start(spec, Owner(uuid=SPEC.uuid, host="h1", generation=2, phase=Phase.FENCING), 2)
    assert with_forgotten_link(spec, saved, store_id=2) is spec


def test_a_link_that_the_same_store_has_removed_or_ended_stays_so():
    removed, ended = replace(SPEC, site=None), SPEC.with_site_link(replace(PRIMARY, role=Role.DETACHED))
    assert with_forgotten_link(removed, PRIMARY, store_id=1) is removed
    assert with_forgotten_link(ended, PRIMARY, store_id=2) is ended
