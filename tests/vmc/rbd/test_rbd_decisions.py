"""The pure parts of RBD pools: Ceph's files and reports, a primary's steps, and the controller's use of the pool."""

import asyncio
import base64
import errno
from unittest import mock

import pytest
from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.host.agent.lease_support import LeaseSupport
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.ceph_pools import CANNOT_CREATE_USERS, CephPool
from plasmacloud.vmc.model.records import DISK_STALL, POOLS, REPORTS, Owner, Phase, VmSpec, Volume
from plasmacloud.vmc.model.storage_records import Copies, PoolRecord
from plasmacloud.vmc.service import ceph_pools
from plasmacloud.vmc.service.ceph_files import read_client_options, read_keyring
from plasmacloud.vmc.storage.rbd.guest_users import grant
from plasmacloud.vmc.storage.rbd.health import parse_health, probe
from plasmacloud.vmc.storage.rbd.steps import Action, DiskState, ServerView, claim, next_step
from plasmacloud.vmc.storage.shared.ceph import fence
from plasmacloud.vmc.storage.shared.ceph.disk_record import DiskRecord, RbdImage
from plasmacloud.vmc.storage.shared.ceph.librados import CephError
from plasmacloud.vmc.storage.shared.disks.steps import Vm

KEY = "A" * 38 + "=="
SERVER = ServerView(name="a", pool="default", ceph_pool="vms", address="h1:1", healthy={"h1": "a", "h2": "b"})
IMAGE = RbdImage(namespace="", name="root", id="1", size_bytes=512, data_prefix="rbd_data.1", data_pool="vms")
RECORD = DiskRecord(generation=2, volumes={"": IMAGE})
VM = Vm(
    name="web",
    spec=VmSpec(name="web", uuid="u", image="ticker"),
    owner=Owner(uuid="u", generation=2, phase=Phase.FENCING, host="h1"),
    copies=Copies(vm="web", uuid="u", pool="default", epoch=1, server="a", size_bytes=512, backend="Ceph"),
)


def step(vm=VM, **changes):
    return next_step(vm, DiskState(record=replace(RECORD, **changes)), SERVER)


def test_only_portable_options_of_the_users_sections_are_read():
    text = """[global]
        mon host = [v2:a:3300,v1:a:6789] b  # two monitors
          ms-client-mode = crc
        [client]
        keyring = /etc/pve/priv/$cluster.$name.keyring
        [client.me]
        ms_client_mode = "secure"
        [osd]
        ms_client_mode = crc"""
    assert read_client_options(text, "me") == {"mon_host": "[v2:a:3300,v1:a:6789] b", "ms_client_mode": "secure"}
    for options, mode in (({}, "secure crc"), ({"ms_client_mode": "crc"}, "crc")):
        pool = CephPool(name="vms", ceph_pool="vms", user="me", key="", options=options)
        assert pool.client_options["ms_client_mode"] == mode
    with pytest.raises(ConfigError, match="no mon_host"):
        read_client_options("[global]", "me")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (KEY, r"no \[client"),
        (KEY[:38], "INI"),
        ("[client.a]\n[client.b]", "several"),
        ("[client.a]\nkey=x", "no valid"),
    ],
)
def test_a_bad_keyring_is_refused_without_being_quoted(text, problem):
    with pytest.raises(ConfigError, match=problem) as raised:
        read_keyring(text)
    assert KEY[:38] not in str(raised.value)


def test_free_space_respects_the_quota_and_muted_warnings_are_left_out():
    checks = {"A": {"summary": {"message": "1 osds down"}}, "B": {"summary": {"message": "noout"}, "muted": True}}
    usage = {"pools": [{"name": "vms", "stats": {"stored": 30, "max_avail": 200, "quota_bytes": 100}}]}
    health = parse_health({"status": "HEALTH_WARN", "checks": checks}, usage, "vms")
    assert (health.warning, health.free_bytes, health.total_bytes) == ("1 osds down", 70, 100)


def test_the_new_host_claims_a_disk_at_once_and_others_only_when_its_primary_stays_away():
    moved = replace(VM, copies=replace(VM.copies, server="b"))
    assert claim(moved, SERVER).copies.server == "a"
    stopped, alone = replace(moved, owner=replace(VM.owner, host="")), replace(SERVER, healthy={"h1": "a"})
    assert claim(stopped, replace(SERVER, settled=True)) is None
    assert claim(stopped, alone) is None
    assert claim(stopped, replace(alone, settled=True)).copies.server == "a"


def test_a_generation_opens_only_after_the_fence_and_the_rollback():
    assert step(generation=1, open_generation=1) is Action.ADVANCE
    assert step(revoked=("client",)) is Action.FENCE
    assert step(promise=7) is Action.FENCE
    assert step(replace(VM, spec=replace(VM.spec, rollback="1:snapshot"))) is None
    assert step() is Action.OPEN


def test_a_restored_store_fences_only_the_guests_that_it_has_forgotten():
    running = replace(VM, owner=replace(VM.owner, phase=Phase.RUNNING))
    assert step(store_id=1, open_generation=2) is Action.CLOSE
    assert step(running, store_id=1, generation=3, open_generation=3) is Action.CLOSE
    assert step(running, store_id=1, open_generation=2).export.name
    assert step(open_generation=2).export.name
    assert step(store_id=1) is None


def test_a_disk_that_ceph_has_lost_is_not_created_again():
    assert next_step(VM, DiskState(record=DiskRecord(generation=2), has_work=True), SERVER).export.data_missing


def test_a_restored_vm_neither_uses_nor_deletes_the_forgotten_disk_of_its_predecessor():
    restored = replace(VM, copies=replace(VM.copies, size_bytes=0, since_ns=5))
    assert "another disk of this name" in step(restored).export.problem
    deleted = replace(restored, spec=replace(VM.spec, deleted=True), owner=replace(VM.owner, host=""))
    assert step(replace(deleted, copies=step(deleted).copies)).export.disk_removed


def test_a_guest_that_another_tool_has_blocklisted_is_told_to_reconnect():
    record = replace(RECORD, open_generation=2, guests=("a", "b"))
    assert fence.reconnect_guests(record, {"c"}) == record
    after = fence.reconnect_guests(record, {"a"})
    assert (after.guests, after.revoked, after.open_generation) == (("a", "b"), (), 2)
    assert after.opened_ns != record.opened_ns


def test_a_stalled_guest_is_restarted_only_if_another_host_reaches_its_pool():
    def reached_by(*hosts, **state):
        cluster.put(POOLS + "default", PoolRecord(name="default", address="rbd:vms", hosts=hosts, **state))
        cluster.settle(after_s=600)
        return cluster.owner("web").host, cluster.owner("web").generation

    cluster = Cluster()
    cluster.launch("web")
    assert reached_by() == ("", 0)
    assert reached_by("h2") == ("h2", 1)
    assert reached_by("h3") == ("h2", 1)
    cluster.put(REPORTS + "web", replace(cluster.vm("web").report, stall=DISK_STALL))
    assert reached_by() == ("h2", 1)
    assert reached_by("h3", stalls=True) == reached_by("h3", full=True) == ("h2", 1)
    assert reached_by("h3") == ("h3", 2)


def test_a_copied_volume_becomes_blank_only_if_the_restored_record_has_it():
    data = Volume(name="data", size_bytes=512, image=f"snapshot:{'0' * 16}:data")
    uncreated = replace(VM, spec=replace(VM.spec, volumes=(data,)), copies=replace(VM.copies, size_bytes=0))
    assert step(uncreated).copies == VM.copies
    restored = replace(uncreated, copies=replace(VM.copies, volumes={"data": 512}))
    amended = step(restored).spec
    assert amended.volumes == (replace(data, image=""),)
    assert step(replace(restored, spec=amended)).copies == VM.copies


def test_a_takeover_and_a_closed_generation_revoke_their_clients_and_keep_pending_revocations():
    record = replace(RECORD, open_generation=2, guests=("guest",), writers=("server",), revoked=("pending",))
    taken, closed = fence.replace_primary(record, "b"), fence.close_generation(record)
    assert (taken.revoked, taken.writers, taken.guests) == (("pending", "server"), (), ("guest",))
    assert (closed.revoked, closed.guests, closed.open_generation) == (("pending", "guest"), (), 0)


@pytest.mark.parametrize(("metadata_free", "expected"), [(5, 200), (0, 0)])
def test_the_space_of_a_data_pool_counts_unless_the_metadata_pool_is_full(metadata_free, expected):
    pools = [{"name": "vms", "stats": {"max_avail": metadata_free}}, {"name": "data", "stats": {"max_avail": 200}}]
    assert parse_health({"status": "HEALTH_OK", "checks": {}}, {"pools": pools}, "vms", "data").free_bytes == expected


def test_a_host_is_blamed_for_an_unavailable_object_only_if_ceph_reports_no_cause():
    def health(unavailable, check):
        def read(name):
            if name.endswith(unavailable):
                raise CephError(errno.ETIMEDOUT, "read")

        output = {"status": "HEALTH_WARN", "checks": {check: {"muted": True}}, "pools": []}
        return asyncio.run(probe(mock.Mock(read=read, command=mock.Mock(return_value=output))))

    assert not health("none", "OSD_DOWN").stalls
    assert health(".3", "OSD_DOWN").stalls
    assert health("none", "PG_AVAILABILITY").stalls
    for unavailable, check in ((".3", "MON_CLOCK_SKEW"), ("", "OSD_DOWN")):
        with pytest.raises(CephError, match="Ceph does not respond"):
            health(unavailable, check)


@pytest.mark.parametrize(("header", "key_type"), [(b"\1\0", "aes"), (b"\2\0", "aes256k")])
def test_the_key_of_a_guest_has_the_type_of_the_pools_key(header, key_type):
    ceph = mock.Mock(config=mock.Mock(shared_key=False, key=base64.b64encode(header).decode()))
    grant(ceph, "guest", "")
    assert ceph.command.call_args.kwargs["key_type"] == key_type


@pytest.mark.parametrize("refusal", [errno.EINVAL, errno.EPERM, errno.EOPNOTSUPP])
def test_a_guest_gets_a_key_of_the_default_type_if_ceph_refuses_the_requested_one(refusal):
    ceph = mock.Mock(config=mock.Mock(shared_key=False, key=KEY))
    ceph.command.side_effect = [CephError(refusal, "create"), CephError(errno.ENOENT, "change"), None]
    grant(ceph, "guest", "")
    ceph.command.assert_called_with("auth get-or-create", entity="client.guest", caps=mock.ANY)


def test_a_guest_asks_the_ceph_server_of_its_own_host_for_grants():
    servers = ("unix:ceph/default/grants.sock",)
    values = {records.COPIES + VM.disk: records.encode_record(VM.copies)}
    view = {key: mock.Mock(value=value) for key, value in values.items()}
    assert LeaseSupport(None, None, None)._servers(view, mock.Mock(vm="web", uuid="u")) == servers


def test_a_plain_key_is_refused_only_for_a_confined_pool(monkeypatch):
    def add(before):
        monkeypatch.setattr(ceph_pools, "_check_from", mock.AsyncMock(side_effect=[{"h1": CANNOT_CREATE_USERS}, {}]))
        return asyncio.run(ceph_pools._checked(None, ["h1"], before, pool, print))

    pool = CephPool(name="default", ceph_pool="vms", user="me", key=KEY, options={})
    assert add(None).shared_key
    with pytest.raises(ceph_pools.VmError, match=CANNOT_CREATE_USERS):
        add(pool)


def test_a_disk_is_fenced_once_its_vm_has_no_host_and_deleted_only_after_that():
    deleted = replace(VM, spec=replace(VM.spec, deleted=True))
    released = replace(deleted, owner=replace(VM.owner, host=""))
    assert step(deleted, open_generation=2).export.name
    assert step(released, open_generation=2) is step(released, users=(2,)) is Action.CLOSE
    assert step(released).copies.deleted


def test_a_disk_without_the_spec_of_its_vm_is_neither_opened_nor_deleted():
    for spec in (None, replace(VM.spec, uuid="other", deleted=True)):
        for host in ("", "h1"):
            export = step(replace(VM, spec=spec, owner=replace(VM.owner, host=host))).export
            assert (export.name, export.disk_removed) == ("", False)


def test_a_deletion_in_a_restored_store_spares_a_newer_disk_of_that_name():
    deleted = replace(VM, spec=replace(VM.spec, deleted=True), copies=replace(VM.copies, deleted=True))
    assert step(deleted) is Action.REMOVE
    assert step(deleted, since_ns=5).export.disk_removed


def test_no_guest_is_admitted_to_a_half_restored_disk_or_for_an_earlier_generation():
    assert step(replace(VM, copies=replace(VM.copies, restoring="1:s")), restoring="1:s") is None
    assert step(generation=3).export.name == ""
