"""Requests and the coordinator change a VM's role only when that can neither lose data nor run it at both sites."""

import asyncio
import contextlib
import time
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace
from virtual_cloud import (
    COPIES_KEY,
    EXPORT_KEY,
    OWNER_KEY,
    SIZE,
    SIZES,
    SPEC,
    SPEC_KEY,
    UUID,
    Guarded,
    VirtualCloud,
    both,
    edit,
    erase,
    servers,
    write,
)
from vm_cluster import Cluster

from plasmacloud.client import missing
from plasmacloud.common.network_model.nics import Nic
from plasmacloud.common.network_model.records import TOPOLOGY
from plasmacloud.common.network_model.state import read_state
from plasmacloud.control.silence import SILENT
from plasmacloud.sim.cloud.store import STORE_ID
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import ALIVE, VMS, Volume
from plasmacloud.vmc.model.site_roles import JOURNAL, Role, SiteLink
from plasmacloud.vmc.model.site_specs import with_link
from plasmacloud.vmc.model.vm_definitions import VmDefinition
from plasmacloud.vmc.sites import coordinator, operations, rehearsal, standbys
from plasmacloud.vmc.sites.follower import Site, follow
from plasmacloud.vmc.sites.pairing import PeerRecord
from plasmacloud.vmc.sites.peer import Peer, SiteAddress
from plasmacloud.vmc.sites.promotion import finish_promotion
from plasmacloud.vmc.sites.records import (
    OBSERVATIONS,
    PEER,
    SETTINGS,
    Observations,
    ReportedVm,
    SiteError,
    SiteProgress,
    SiteReport,
    SiteSelection,
    SiteSettings,
    StandbyProgress,
)
from plasmacloud.vmc.sites.transfer import Transfer
from plasmacloud.vmc.storage.shared.images import rounds
from plasmacloud.vmc.storage.shared.images.protocol import TakeSnapshot
from support.virtual_time import in_virtual_time, running

PRIMARY = SiteLink(role=Role.PRIMARY, promotions=("start",), store_id=f"{STORE_ID:x}", term="primary", hosts=("old",))
STANDBY = replace(PRIMARY, role=Role.STANDBY, term="standby", hosts=())
SUCCESSOR = replace(PRIMARY, promotions=("start", "next"))
NAMED, ALL = SiteSelection(vms=("web",)), SiteSelection(all=True)
FENCE = missing("next coordinator")
pair = both(
    write(SETTINGS, SiteSettings(paired=True, lag_target_s=3600)),
    write(PEER, PeerRecord(SiteAddress(urls=("http://site.invalid",), secret=""), "")),
    edit(COPIES_KEY, volumes={"data": SIZE, JOURNAL: SIZE}),
)


def link(site, **fields):
    return edit(SPEC_KEY, site=replace(site, **fields))


def definition(site=PRIMARY, **fields):
    return msgspec.json.encode(VmDefinition(replace(SPEC, site=site, **fields)))


def report(other, **standby):
    now_ns = time.time_ns()
    progress = SiteProgress(
        at_ns=now_ns, standbys={UUID: StandbyProgress(**{"term": "standby", "data_ns": now_ns, **standby})}
    )
    return SiteReport(now_ns=now_ns, vms={UUID: ReportedVm("web", other)} if other else {}, progress=progress)


def observe(other, peer_problem="", **standby):
    def change(cloud):
        peer = report(other, **standby)
        cloud.write(
            OBSERVATIONS,
            Observations(progress=peer.progress, peer=peer, heard_ns=peer.now_ns, peer_problem=peer_problem),
        )

    return change


def has_role(role):
    return lambda cloud: (cloud.spec.site and cloud.spec.site.role) is role


async def promote(cloud):
    async with running(finish_promotion(Site(cloud, None, FENCE, specs={UUID: cloud.spec}), UUID, StandbyProgress())):
        await asyncio.sleep(1)


INCOMPLETE = {"no first copy": {"data_ns": 0}, "a copy of an earlier term": {"term": "earlier"}}
REQUESTS = {
    "switch over": Guarded(
        lambda cloud: operations.switch_over(cloud, NAMED, dry_run=False),
        has_role(Role.DRAINING),
        setup=(pair, link(PRIMARY), observe(STANDBY)),
        before={
            "a link outage": observe(STANDBY, "no answer"),
            "a stalled standby": observe(STANDBY, problem="no space"),
            "a standby that cannot run": observe(STANDBY, unfit="no network"),
            "a promoted standby": observe(SUCCESSOR),
            **{name: observe(STANDBY, **fields) for name, fields in INCOMPLETE.items()},
        },
        until_commit={"a fence": link(PRIMARY, role=Role.FENCED)},
    ),
    "promote": Guarded(
        lambda cloud: operations.promote(cloud, ALL, dry_run=False),
        has_role(Role.PROMOTING),
        setup=(pair, link(STANDBY), observe(PRIMARY)),
        before={name: observe(PRIMARY, **fields) for name, fields in INCOMPLETE.items()},
        until_commit={"a fence": link(STANDBY, role=Role.FENCED), "a new term": link(STANDBY, term="next")},
    ),
    "demote": Guarded(
        lambda cloud: operations.demote(cloud, ALL, dry_run=False),
        has_role(Role.STANDBY),
        setup=(pair, link(PRIMARY, role=Role.FENCED), observe(SUCCESSOR)),
        before={
            "a link outage": observe(SUCCESSOR, "no answer"),
            "no other copy": observe(None),
            **{role: observe(replace(SUCCESSOR, role=role)) for role in Role if role is not Role.PRIMARY},
        },
        until_commit={"a promotion": link(PRIMARY)},
    ),
    "remove": Guarded(
        lambda cloud: operations.remove(cloud, ALL),
        has_role(None),
        setup=(pair, link(PRIMARY), observe(STANDBY)),
        before={
            "a promoted standby": observe(SUCCESSOR),
            "a standby": link(STANDBY),
            "a cold start": write(ALIVE + "h1", {"incarnation": "new"}),
        },
        until_commit={"a fence": link(PRIMARY, role=Role.FENCED)},
    ),
    "finish a promotion": Guarded(
        promote,
        has_role(Role.PRIMARY),
        setup=(pair, link(STANDBY, role=Role.PROMOTING), servers(standby=rounds.Contents(SIZES, definition()))),
        before={
            "no first copy": servers(standby=rounds.Contents()),
            "a failed seal": servers(standby=rounds.Failure("I/O error")),
            "security groups without OVN": both(
                write(TOPOLOGY, {"group": {"web": {"members": ["web"]}}}),
                servers(
                    standby=rounds.Contents(
                        SIZES, msgspec.json.encode(VmDefinition(replace(SPEC, site=PRIMARY), groups={"web": {}}))
                    )
                ),
            ),
        },
        until_commit={"a fence": link(STANDBY, role=Role.FENCED)},
    ),
    "apply a definition": Guarded(
        lambda cloud: standbys.apply_definition(
            cloud, cloud.spec, rounds.Contents({"": SIZE}, definition(volumes=())), SiteSettings(), FENCE
        ),
        lambda cloud: cloud.spec.volumes[0].deleted,
        setup=(link(STANDBY),),
        until_commit={"another coordinator": write(FENCE.key, b""), "a promotion": link(STANDBY, role=Role.PROMOTING)},
    ),
    "create a standby": Guarded(
        lambda cloud: standbys.create(cloud, replace(SPEC, site=PRIMARY), SIZES, SiteSettings()),
        lambda cloud: cloud.spec,
        setup=(erase(SPEC_KEY, OWNER_KEY, EXPORT_KEY, COPIES_KEY),),
        before={
            "an earlier disk": write(COPIES_KEY, {}),
            "a VM with its UUID": write(VMS + "db", replace(SPEC, name="db")),
        },
    ),
    "end a rehearsal": Guarded(
        rehearsal.end,
        lambda cloud: cloud.spec.deleted,
        setup=(link(STANDBY, role=Role.REHEARSAL),),
        until_commit={"a standby": link(STANDBY), "an ordinary VM": edit(SPEC_KEY, site=None)},
    ),
}


@pytest.mark.parametrize("name", REQUESTS)
@in_virtual_time
async def test_a_request_has_no_effect_after_any_of_its_obstacles(name):
    await REQUESTS[name].check()


@pytest.mark.parametrize("name", ["switch over", "promote", "demote"])
@in_virtual_time
async def test_a_dry_run_changes_no_role(name):
    cloud = VirtualCloud(*REQUESTS[name].setup)
    assert await getattr(operations, name.replace(" ", "_"))(cloud, NAMED, dry_run=True)
    assert not REQUESTS[name].effect(cloud)


@in_virtual_time
async def test_a_promotion_seals_the_journal_and_uses_the_definition_of_the_last_round():
    last_round = rounds.Contents(SIZES, definition(cpus=2, volumes=(Volume(name="data", deleted=True),)))
    await promote(cloud := VirtualCloud(*REQUESTS["finish a promotion"].setup, servers(standby=last_round)))
    assert cloud.has_received(rounds.Seal)
    assert (cloud.spec.cpus, cloud.spec.volumes) == (2, SPEC.volumes)


@in_virtual_time
async def test_a_standby_without_a_network_is_promoted_into_the_security_groups_of_its_source():
    source = replace(SPEC, site=PRIMARY, segment=str(Nic("ovn", "lan", "10.0.0.5", 24)))
    last_round = rounds.Contents(SIZES, msgspec.json.encode(VmDefinition(source, groups={"ssh": {}})))
    network = write(TOPOLOGY, {"network": {"lan": {"subnet": "10.0.0.0/24", "backend": "ovn"}}})
    cloud = VirtualCloud(*REQUESTS["finish a promotion"].setup, network, servers(standby=last_round))
    await promote(cloud)
    assert (cloud.spec.site.role, cloud.spec.segment) == (Role.PRIMARY, source.segment)
    assert list((await read_state(cloud)).confirmed.groups_of("web")) == ["ssh"]


@in_virtual_time
async def test_a_standby_takes_over_no_start_deletion_or_rollback_of_its_source():
    cloud, requests = (
        VirtualCloud(link(STANDBY)),
        {"running": True, "deleted": True, "rollback": "5:s", "pool": "fast", "original_name": "old"},
    )
    await standbys.apply_definition(
        cloud, cloud.spec, rounds.Contents(SIZES, definition(**requests)), SiteSettings(), FENCE
    )
    assert cloud.spec == replace(SPEC, site=replace(STANDBY, resume=True))


@pytest.mark.parametrize(
    ("role", "force", "rollback"), [(Role.DRAINING, False, "5:s"), (Role.FENCED, True, "5:s"), (Role.STANDBY, True, "")]
)
def test_a_guest_shuts_down_for_a_switchover_and_is_powered_off_for_any_other_role(role, force, rollback):
    spec = with_link(replace(SPEC, site=PRIMARY, running=True, rollback="5:s"), replace(PRIMARY, role=role))
    assert (spec.running, spec.force, spec.rollback) == (False, force, rollback)


@contextlib.asynccontextmanager
async def coordinating(cloud, *replies, on_request=int):
    """Run a coordinator, whose peer sends these reports and then becomes unreachable."""
    pending = list(replies)

    async def request(*_):
        on_request()
        await asyncio.sleep(0.5)
        if not pending:
            raise SiteError("no answer")
        return pending.pop(0)

    with mock.patch.object(Peer, "request", request), mock.patch.object(coordinator, "follow") as follower:
        async with cloud.mirror(["/"]) as mirror:
            observed = cloud.read(OBSERVATIONS, Observations) or Observations()
            task = coordinator.Coordinator(Site(cloud, None, FENCE), mirror, cloud.store_id, observed)
            async with running(task.run(mock.AsyncMock(return_value=()))):
                await asyncio.sleep(4)
                yield follower


@pytest.mark.parametrize("reports", [1, 2])
@in_virtual_time
async def test_a_report_clears_only_the_hosts_that_were_up_before_it_was_requested(reports):
    cloud = VirtualCloud(pair, link(PRIMARY))
    async with coordinating(
        cloud, *[report(STANDBY)] * reports, on_request=lambda: cloud.write(ALIVE + "h1", {"incarnation": "new"})
    ):
        assert ("new" in cloud.spec.site.hosts) == (reports == 2)


@in_virtual_time
async def test_without_the_peer_a_new_host_is_cleared_only_after_any_stale_lease_has_expired():
    cloud = VirtualCloud(pair, link(PRIMARY), *(write(ALIVE + name, {"incarnation": name}) for name in ("old", "new")))
    async with coordinating(cloud):
        await asyncio.sleep(20)
        assert cloud.spec.site.hosts == ("old",)
        await asyncio.sleep(20)
        assert cloud.spec.site.hosts == ("new", "old")


@pytest.mark.parametrize(("term", "role"), [("standby", Role.STANDBY), ("earlier", Role.DRAINING)])
@in_virtual_time
async def test_a_switchover_trusts_only_the_progress_of_the_current_standby(term, role):
    cloud = VirtualCloud(pair, link(PRIMARY, role=Role.DRAINING))
    async with coordinating(cloud, report(STANDBY, term=term, drained=PRIMARY.term)):
        assert cloud.spec.site.role is role


@pytest.mark.parametrize(
    ("change", "source", "follows"),
    [
        (both(), PRIMARY, True),
        (observe(PRIMARY), None, False),
        (write(SILENT, b""), PRIMARY, False),
        (link(STANDBY, promotions=("other",)), PRIMARY, False),
    ],
    ids=["current source", "stored report", "paused after a restore", "another history"],
)
@in_virtual_time
async def test_a_standby_follows_only_a_source_that_has_just_reported_its_history(change, source, follows):
    async with coordinating(VirtualCloud(pair, link(STANDBY), change), *[report(source)] if source else ()) as follower:
        assert follower.called == follows


@pytest.mark.parametrize("role", [Role.STANDBY, Role.DRAINING, Role.FENCED])
@in_virtual_time
async def test_a_role_from_a_restored_store_is_fenced_and_reported_as_restored(role):
    cloud = VirtualCloud(pair, link(PRIMARY, role=role), servers(store_id=2))
    reported = (await operations.read_report(cloud, InventoryReader())).vms[UUID].link
    assert (reported.role, reported.is_restored) == (Role.FENCED, True)
    async with coordinating(cloud):
        assert cloud.spec.site.role is Role.FENCED


@pytest.mark.parametrize("role", [Role.STANDBY, Role.FENCED])
@in_virtual_time
async def test_unpairing_neither_deletes_nor_promotes_a_copy(role):
    cloud = VirtualCloud(pair, erase(PEER), link(STANDBY, role=role))
    before = cloud.spec
    async with coordinating(cloud):
        assert cloud.spec == before


@in_virtual_time
async def test_a_replaced_coordinator_publishes_nothing():
    async with coordinating(cloud := VirtualCloud(pair, link(STANDBY), write(FENCE.key, b""))):
        assert cloud.read(OBSERVATIONS) is None


@pytest.mark.parametrize(
    ("sent", "change", "is_committed"),
    [
        (definition(), both(), True),
        (definition(uuid="other"), both(), False),
        (definition(replace(PRIMARY, promotions=("other",))), both(), False),
        (definition(replace(PRIMARY, role=Role.FENCED)), both(), False),
        (definition(), edit(COPIES_KEY, size_bytes=SIZE // 2), False),
    ],
    ids=["same source", "another VM", "another history", "fenced source", "small standby"],
)
@in_virtual_time
async def test_a_round_is_committed_and_reported_only_if_it_continues_the_standby(sent, change, is_committed):
    cloud, progress = (
        VirtualCloud(pair, link(STANDBY), change),
        StandbyProgress(term="earlier", data_ns=1, drained="old"),
    )
    replies = rounds.Contents(SIZES, definition()), rounds.Round(definition=sent, drained="last")

    def open_disk(_uuid):
        return contextlib.nullcontext(
            mock.AsyncMock(receive=mock.AsyncMock(side_effect=map(msgspec.msgpack.encode, replies)))
        )

    site = Site(cloud, None, FENCE, peer=SimpleNamespace(open_disk=open_disk), specs={UUID: cloud.spec})
    async with running(follow(site, UUID, progress)):
        await asyncio.sleep(0.5)
    assert cloud.has_received(rounds.Commit) == bool(progress.data_ns) == is_committed
    assert progress.drained == ("last" if is_committed else "")


@contextlib.asynccontextmanager
async def following(cloud, progress, last_rollback=lambda: ""):
    """Follow an idle source, whose definition has this `VmSpec.last_rollback`, for a few rounds."""

    def open_disk(_uuid):
        def replies():
            sent = definition(last_rollback=last_rollback())
            yield rounds.Contents(SIZES, sent)
            while True:
                before, sent = sent, definition(last_rollback=last_rollback())
                yield rounds.Round(definition=b"" if sent == before else sent, checkpoint=1)

        frames = map(msgspec.msgpack.encode, replies())
        return contextlib.nullcontext(mock.AsyncMock(receive=mock.AsyncMock(side_effect=frames)))

    async def mirror():
        while True:
            site.specs = {UUID: cloud.spec}
            await asyncio.sleep(0.1)

    site = Site(cloud, None, FENCE, peer=SimpleNamespace(open_disk=open_disk), specs={UUID: cloud.spec})
    async with running(mirror()), running(follow(site, UUID, progress)):
        await asyncio.sleep(3)
        yield


def snapshots_and_commits(cloud):
    """Return the kind of each snapshot, and the `VmSpec.last_rollback` of each commit, without repeated commits."""
    events = []
    for call in cloud.calls:
        if isinstance(call, TakeSnapshot):
            events.append(call.name[:5])
        elif isinstance(call, rounds.Commit):
            rollback = msgspec.json.decode(call.contents.definition, type=VmDefinition).spec.last_rollback
            events += [rollback] * (events[-1:] != [rollback])
    return events


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize(("rollback", "kind"), [("0:promoted", "unsen"), ("7:snapshot", "undo~")])
@in_virtual_time
async def test_a_standby_saves_its_data_once_before_it_follows_its_source_back_in_time(rollback, kind, is_connected):
    cloud = VirtualCloud(pair, link(STANDBY), servers(standby=rounds.Contents(SIZES, definition(), began_ns=1)))
    source = SimpleNamespace(rollback="" if is_connected else rollback)
    async with following(cloud, StandbyProgress(), lambda: source.rollback):
        source.rollback = rollback
        await asyncio.sleep(5)
    async with following(cloud, StandbyProgress(), lambda: rollback):
        assert snapshots_and_commits(cloud) == [*[""] * is_connected, kind, rollback]


@in_virtual_time
async def test_a_standby_that_cannot_save_its_data_keeps_it_until_the_operator_discards_it():
    standby, progress = rounds.Contents(SIZES, definition(), began_ns=1), StandbyProgress()
    cloud = VirtualCloud(pair, link(STANDBY), observe(PRIMARY), servers(standby=standby))
    with mock.patch.object(standbys, "ensure_snapshot", side_effect=SiteError("no space")):
        async with following(cloud, progress, lambda: "0:promoted"):
            assert "site demote --discard web" in progress.problem
            assert snapshots_and_commits(cloud) == []
            await operations.demote(cloud, NAMED, dry_run=False, discard=True)
            await asyncio.sleep(15)
    assert snapshots_and_commits(cloud) == ["0:promoted"]


@in_virtual_time
async def test_no_lag_is_reported_from_before_an_outdated_replica_of_the_standby_was_promoted():
    async def claims():
        observe(PRIMARY, **msgspec.structs.asdict(progress))(cloud)
        sent = (await operations.read_report(cloud, InventoryReader())).progress.standbys[UUID]
        return (await operations.read_view(cloud)).status(cloud.spec, cloud.spec.site).lag_s is not None, sent.data_ns

    cloud, progress = VirtualCloud(pair, link(STANDBY)), StandbyProgress()
    async with following(cloud, progress):
        assert all(await claims())
    edit(SPEC_KEY, last_rollback="0:promoted")(cloud)
    assert await claims() == (False, 0)
    assert await operations.promote(cloud, NAMED, dry_run=True), "its data is old, but complete"

    cloud.standby = rounds.Contents(SIZES, began_ns=5)
    with mock.patch.object(Transfer, "begin", side_effect=SiteError("the link is down")):
        async with following(cloud, progress):
            assert await claims() == (True, 5)
    async with following(cloud, progress):
        edit(SPEC_KEY, last_rollback="0:the connection survives")(cloud)
        await asyncio.sleep(5)
        assert all(await claims())


@in_virtual_time
async def test_the_deleted_standby_of_an_idle_source_is_created_again():
    def open_disk(_uuid):
        replies = rounds.Contents(SIZES, definition()), *[rounds.Round()] * 100
        return contextlib.nullcontext(
            mock.AsyncMock(receive=mock.AsyncMock(side_effect=map(msgspec.msgpack.encode, replies)))
        )

    cloud = VirtualCloud(pair, link(STANDBY))
    site = Site(cloud, None, FENCE, peer=SimpleNamespace(open_disk=open_disk), specs={UUID: cloud.spec})
    async with running(follow(site, UUID, StandbyProgress())):
        await asyncio.sleep(0.5)
        erase(SPEC_KEY, OWNER_KEY, EXPORT_KEY, COPIES_KEY)(cloud)
        site.specs = {}
        await asyncio.sleep(5)
    assert cloud.spec.site.role is Role.STANDBY


def test_a_replicated_vm_starts_only_on_a_host_incarnation_that_was_cleared():
    cluster = Cluster(hosts=2)
    cluster.boot("h2")
    cluster.launch("web", site=replace(PRIMARY, hosts=("2",)))
    cluster.settle()
    assert cluster.where() == {"web": "running h2"}
    cluster.boot("h2")
    cluster.settle(60)
    assert cluster.where() == {"web": "waiting"}
