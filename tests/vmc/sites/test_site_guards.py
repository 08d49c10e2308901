"""A decision about a replicated VM is carried out only while the records on which it was based still hold."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace

from plasmacloud.client import KeyValue, RangeResult, Txn, mod_revision
from plasmacloud.vmc.model.live_restores import ARRIVALS
from plasmacloud.vmc.model.records import VMS, Owner, Phase, VmSpec, Volume, encode_record
from plasmacloud.vmc.model.site_roles import JOURNAL, Role, SiteLink
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.sites import standbys
from plasmacloud.vmc.sites.records import SiteError
from plasmacloud.vmc.storage.builtin.decisions.state import Condition, MirrorState, MirrorView, ReplicaState
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.server import site_sessions
from plasmacloud.vmc.storage.shared.images import rounds
from plasmacloud.vmc.storage.shared.images.protocol import ImageRefused, ReceiveRounds, SendRounds

HEADER = SimpleNamespace(cluster_id=1)
REVISION = 7
LINK = SiteLink(role=Role.STANDBY, promotions=("start",), store_id="1", term="current")
SPEC = VmSpec(name="web", uuid="u", image="", site=LINK)
OWNER = Owner(uuid="u", generation=1, phase=Phase.STOPPED)
COPIES = Copies(vm="web", uuid="u", pool="p", epoch=2, term=2, server="a", size_bytes=4096, volumes={JOURNAL: 4096})
RECEIVE = ReceiveRounds(vm="web", disk=SPEC.disk, term=LINK.term)


def linked(**fields):
    return replace(SPEC, site=replace(LINK, **fields))


def stored(record):
    return RangeResult(HEADER, (KeyValue(b"key", encode_record(record), 1, REVISION, 1, 0),), False, 1)


def client_reading(*records, succeeded=True):
    results = list(map(stored, records))
    reply = SimpleNamespace(header=HEADER, responses=results, succeeded=succeeded)
    return SimpleNamespace(get=mock.AsyncMock(side_effect=results), txn=mock.AsyncMock(return_value=reply))


def is_admitted(request, spec=SPEC, copies=COPIES):
    try:
        asyncio.run(site_sessions._read_records(client_reading(spec, OWNER, copies), request))
    except ImageRefused:
        return False
    return True


OUTDATED = {
    "name reused": replace(SPEC, uuid="other"),
    "deleted": replace(SPEC, deleted=True),
    "not replicated": replace(SPEC, site=None),
    "promoted": linked(role=Role.PRIMARY),
    "new term": linked(term="next"),
    "other store": linked(store_id="2"),
}


@pytest.mark.parametrize(
    ("call", "roles"),
    [
        (RECEIVE, {Role.STANDBY}),
        (replace(RECEIVE, promotes=True), {Role.PROMOTING}),
        (SendRounds(vm="web", disk=SPEC.disk), {Role.PRIMARY, Role.DRAINING}),
    ],
)
def test_a_connection_is_admitted_only_in_its_roles(call, roles):
    assert {role for role in Role if is_admitted(call, linked(role=role))} == roles


@pytest.mark.parametrize("case", OUTDATED)
def test_a_connection_for_an_outdated_standby_is_refused(case):
    assert not is_admitted(RECEIVE, OUTDATED[case])


def test_a_connection_is_refused_during_a_rollback():
    assert not is_admitted(RECEIVE, copies=replace(COPIES, restoring="1:snapshot"))


def opens_standby(
    *,
    term=2,
    own_term=2,
    was_secondary=False,
    ready="b",
    guest=0,
    host="",
    condition=Condition.SOUND,
    settles=True,
    volumes=(),
):
    disk = mock.Mock(may_settle=settles, is_primary_in=lambda term: Disk.is_primary_in(disk, term))
    disk.pool.term_of, disk.replica.use_again = mock.AsyncMock(return_value=term), mock.AsyncMock()
    disk.state.return_value.open, disk.replica.files.group.volumes = guest, volumes
    disk.replica_state.return_value = disk.replica.state.return_value = ReplicaState(
        term=own_term,
        was_secondary=was_secondary,
        shared=True,
        mirrors={ready: MirrorView(2, MirrorState.READY)},
        condition=condition,
    )
    copies = SimpleNamespace(term=2, size_bytes=4096, volumes=COPIES.volumes, synced=("b",))
    records = site_sessions._Records(SPEC, LINK, replace(OWNER, host=host), copies)
    with mock.patch.multiple(site_sessions, Standby=mock.DEFAULT):
        try:
            asyncio.run(site_sessions._open(disk, "key", records))
        except ImageRefused:
            disk.replace_site_end.assert_not_called()
            return False
    return True


@pytest.mark.parametrize(
    "obstacle",
    [
        {"term": 1, "own_term": 1},
        {"own_term": 1},
        {"was_secondary": True},
        {"ready": "c"},
        {"guest": 1},
        {"host": "h1"},
        *({"condition": it} for it in (Condition.UNVERIFIED, Condition.SUSPECT, Condition.PARTIAL)),
        {"settles": False},
        {"volumes": (ARRIVALS,)},
    ],
    ids=str,
)
def test_only_an_idle_primary_replica_with_ready_mirrors_receives_rounds(obstacle):
    assert opens_standby()
    assert not opens_standby(**obstacle)


def test_a_replaced_connection_can_neither_use_nor_close_its_successor():
    disk = mock.Mock(site_key="new")
    with pytest.raises(ImageRefused, match="another connection"):
        asyncio.run(site_sessions._call(disk, "old", rounds.Seal()))
    site_sessions._close(disk, "old")
    assert not disk.mock_calls


@pytest.mark.parametrize("now", [*OUTDATED.values(), replace(SPEC, created_ns=9), linked(promotions=("start", "next"))])
def test_a_copy_is_not_deleted_after_its_identity_or_role_has_changed(now):
    client = client_reading(now)
    asyncio.run(standbys.delete_copy(client, SPEC))
    client.txn.assert_not_called()


def test_an_update_keeps_its_fence_and_gives_up_after_losing_a_race_with_a_promotion():
    client, fence = client_reading(SPEC, OUTDATED["promoted"], succeeded=False), mod_revision("coordinator") == 3
    with pytest.raises(standbys.RoleChanged):
        asyncio.run(standbys.update(client, SPEC, lambda spec: replace(spec, deleted=True), Txn().when(fence)))
    client.txn.assert_called_once()
    assert set(client.txn.call_args.args[0].compares) == {fence, mod_revision(VMS + "web") == REVISION}


def test_a_volume_that_is_still_being_deleted_is_not_reused():
    spec = replace(SPEC, volumes=(Volume(name="data", deleted=True),))
    client = client_reading(replace(COPIES, volumes={"data": 4096}))
    with pytest.raises(SiteError, match="still being deleted"):
        asyncio.run(standbys.prepare_volumes(client, spec, {"data": 4096}))
