"""A storage server writes a record only if the reasons for it still hold, and only after its grants have expired."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace
from virtual_cloud import Guarded, servers, write
from vm_cluster import Cluster

from plasmacloud.base.boot_id import boot_id
from plasmacloud.client.timeline import Timeline
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, SERVERS, VMS, VmSpec, decode_record, encode_record
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, Export, disk_name
from plasmacloud.vmc.model.store_identity import ROLLBACK_MARK
from plasmacloud.vmc.storage.builtin.decisions.state import Commit
from plasmacloud.vmc.storage.builtin.decisions.volume_steps import clear_finished_rollback
from plasmacloud.vmc.storage.builtin.server import grant_server
from plasmacloud.vmc.storage.builtin.server.record_writer import RecordWriter
from plasmacloud.vmc.storage.builtin.server.registration import Registration
from plasmacloud.vmc.storage.builtin.server.server import PoolServer
from plasmacloud.vmc.storage.builtin.settings import PoolSettings
from plasmacloud.vmc.storage.shared import workers
from plasmacloud.vmc.storage.shared.disks.record_view import RecordView
from plasmacloud.vmc.storage.shared.disks.steps import Write
from plasmacloud.vmc.storage.shared.disks.volume_changes import AmendSpec
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time, running

UUID = "uuid-of-web"
DISK = disk_name("web", UUID)
FENCE = Write(Export(uuid=UUID, generation=2, name="export"))
TAKEN_OVER = Copies(vm="web", uuid=UUID, pool="default", epoch=2, server="b", holders=("a", "b"))


class Server(PoolServer):
    """The record writing of the server "b", on a store in memory whose changes it sees at once."""

    def __init__(self, grants=None):
        (cluster := Cluster()).launch("web")
        cluster.settle()
        cluster.put(COPIES + DISK, Copies(vm="web", uuid=UUID, pool="default", epoch=1, server="a"))
        cluster.store.put(ROLLBACK_MARK, b"1")
        self.store, self._server, self._records = cluster.store, "b", RecordView(self, grants and grants.before_write)
        self.store.transactions, self.timeline, self._writer = 0, Timeline(), RecordWriter("b", self._records)
        self.disk = SimpleNamespace(name=DISK, incarnation="1", confirm=AsyncMock(return_value=True), run=AsyncMock())
        self.rewrite(EXPORTS + "web")

    def rewrite(self, key):
        self.store.put(key, self.store.view[key].value)
        self._records.mirror = AsyncMock(current=self.store.view, revision=self.store.revision, rollbacks=0)
        return True

    async def txn(self, txn):
        return SimpleNamespace(succeeded=self.store.commit(txn), header=self.store)

    def commits(self, step):
        (vm,) = self._records.vms("web")
        asyncio.run(self._execute(vm, self.disk, step, 0.0))
        return self.store.transactions == 1


@pytest.mark.parametrize(
    ("step", "key"),
    [
        pytest.param(FENCE, COPIES + DISK, id="fence proof of a replaced primary"),
        pytest.param(Commit(TAKEN_OVER), COPIES + DISK, id="replicas"),
        pytest.param(Commit(TAKEN_OVER, takes_over=True), COPIES + DISK, id="takeover by a dropped replica"),
        pytest.param(Commit(TAKEN_OVER, takes_over=True), OWNERS + "web", id="takeover for an old generation"),
        pytest.param(Commit(TAKEN_OVER), ROLLBACK_MARK, id="store that has gone back in time"),
        pytest.param(FENCE, ROLLBACK_MARK, id="fence proof in a store that has gone back in time"),
        pytest.param(AmendSpec(VmSpec(name="web", uuid=UUID, image="")), VMS + "web", id="specification"),
    ],
)
def test_a_write_is_refused_if_its_record_changes_after_the_decision(step, key):
    server = Server()
    server.disk.confirm.side_effect = lambda: server.rewrite(key)
    assert not server.commits(step)
    server.disk.run.assert_not_called()
    server.disk.confirm.side_effect = None
    assert server.commits(step)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_finished_rollback_is_not_cleared_if_another_is_requested_meanwhile(is_replaced):
    server = Server()

    def request(rollback):
        server.store.put(VMS + "web", encode_record(VmSpec(name="web", uuid=UUID, image="", rollback=rollback)))
        return server.rewrite(VMS + "web")

    request("1:s")
    (vm,) = server._records.vms("web")
    server.disk.confirm.side_effect = (lambda: request("2:s")) if is_replaced else None
    server.commits(clear_finished_rollback(vm.current_spec, replace(vm.copies, restored="1:s")))
    assert decode_record(server.store.view[VMS + "web"].value, VmSpec).rollback == ("2:s" if is_replaced else "")


def test_nothing_is_written_unless_the_worker_confirms_the_state_of_the_disk():
    server = Server()
    server.disk.confirm.return_value = False
    assert not server.commits(FENCE)


@pytest.mark.parametrize("step", [FENCE, Commit(TAKEN_OVER)], ids=["fence proof", "new replica"])
def test_a_write_waits_for_the_grants_of_the_previous_process(tmp_path, monkeypatch, step):
    (marker := tmp_path / "marker").write_text(f"{boot_id()} 1001")
    monkeypatch.setattr(grant_server, "boottime_s", lambda: 1000)
    server, waits = Server(grant_server.GrantServer(None, "b", marker)), []
    monkeypatch.setattr(asyncio, "sleep", AsyncMock(side_effect=lambda s: waits.append((s, server.store.transactions))))
    assert server.commits(step)
    assert waits == [(1, 0)]


@pytest.mark.parametrize(
    "change", [{}, {"server": "a"}, {"deleted": True}, {"awaited": ["a"]}, {"diverged": {"b": []}}], ids=str
)
@in_virtual_time
async def test_a_server_has_a_term_only_while_a_current_record_makes_it_the_undisputed_primary(change):
    server, client = Server(), VirtualClient({COPIES + DISK: TAKEN_OVER})
    server._client, server._serials = client, SimpleNamespace(unchecked={})
    client.stall_watches()
    client.edit(COPIES + DISK, term=2, **change)
    assert await server._read_term(DISK) == (None if change else 2)
    server._serials.unchecked[DISK] = 1
    assert await server._read_term(DISK) is None


@in_virtual_time
async def test_a_write_that_is_refused_or_unanswered_does_not_enter_the_servers_view():
    client = VirtualClient()
    records = RecordView(client, None)
    client.write(COPIES + DISK, b"{}")
    for client.is_reachable in (True, False):
        assert not await records.put(COPIES + DISK, TAKEN_OVER, records.as_seen(COPIES + DISK))
        assert records.copies(COPIES + DISK) is None


@in_virtual_time
async def test_a_server_with_a_copy_of_another_servers_directory_is_not_registered(tmp_path, monkeypatch):
    monkeypatch.setattr(workers, "spawn", lambda job: job())
    key, own = SERVERS + "default/copied", DiskServer(name="copied", pool="default", address="own:1")

    async def register(cloud):
        registration = Registration(cloud, own, tmp_path, PoolSettings(), lambda: own)
        async with running(registration.run()):
            await asyncio.sleep(1)
            cloud.was_registered = registration.held.is_set()

    def is_registered(cloud):
        return cloud.was_registered or (cloud.read(key) or {}).get("address") == own.address

    original = write(key, replace(own, address="original:1"))
    await Guarded(
        register, is_registered, (servers(was_registered=False),), until_commit={"the original": original}
    ).check()


@pytest.mark.parametrize("step", [FENCE, Commit(TAKEN_OVER)], ids=["fence proof", "replicas"])
@in_virtual_time
async def test_a_server_writes_only_while_its_mirror_shows_its_registration(tmp_path, monkeypatch, step):
    monkeypatch.setattr(workers, "spawn", lambda job: job())
    key, own = SERVERS + "default/b", DiskServer(name="b", pool="default", address="own:1")
    server, client = Server(), VirtualClient()
    server._registration = registration = Registration(client, own, tmp_path, PoolSettings(), lambda: own)
    server._serials, server._rollbacks = SimpleNamespace(unchecked={}), SimpleNamespace(is_pending=False)
    server._disk, server._choose_step = lambda vm: SimpleNamespace(name=DISK, is_ready=True), lambda vm, disk: step
    async with running(registration.run()):
        await asyncio.sleep(1)
        stored = (await client.get(key)).first
        for other_lease, other_store, expected in ((1, 0, None), (0, 1, None), (0, 0, step)):
            shown = {key: SimpleNamespace(lease=stored.lease + other_lease)}
            registration.mirror = SimpleNamespace(current=shown, cluster_id=registration.store_id + other_store)
            assert server._next(None) == expected
    assert server._next(None) is None
