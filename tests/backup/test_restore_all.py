"""What a disaster recovery restores, and from which backup. The store is real, and the transfer of data is mocked."""

import asyncio
from unittest import mock

import msgspec
import pytest

from plasmacloud.backup import recovery
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.folder import Folder
from plasmacloud.backup.lost_disks import LostSource, declare_disks_lost, read_lost
from plasmacloud.backup.records import EXCLUDED, LOST, Backup, Trial, name_at
from plasmacloud.backup.restore import PointInTime
from plasmacloud.client import Client
from plasmacloud.flaredb.records import SITES
from plasmacloud.flaredb.sites.roles import SiteRecord, Term
from plasmacloud.vmc.model.failover_settings import LEASE_KEY
from plasmacloud.vmc.model.host_selectors import HOST_TAGS
from plasmacloud.vmc.model.migration_settings import AUTO_REPAIR_KEY, HOST_STOP_KEY, SETTINGS_KEY
from plasmacloud.vmc.model.records import DRAINS, VMS, VmSpec, encode_record
from support.cli import Cli
from support.memory_store import MemoryClient, asynchronous
from support.store import ChainFire

PASSED = Trial(at_ns=0, took_s=0)


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with ChainFire(tmp_path_factory.mktemp("store")) as store:
        yield store


class Disaster:
    """An empty store and a destination whose store backup has the time 100."""

    def __init__(self, store, path):
        self.store, self.path, self.plasma = store, path, Cli("--endpoints", store.address)
        self.restored_vms = {}
        self.call(lambda client: client.delete("/plasmacloud/", prefix=True))
        self.add_backup("", 100)

    def call(self, work):
        async def main():
            async with Client(self.store.endpoints, timeout=60) as client:
                return await work(client)

        return asyncio.run(main())

    def add_backup(self, source, taken_ns, identity="", trial=PASSED, cluster="ours"):
        (self.path / source).mkdir(parents=True, exist_ok=True)
        name = name_at({"": "store", "vms": "vm", "buckets": "bucket"}[source.partition("/")[0]], taken_ns)
        fields = {"machine": "", "release": "", "size_bytes": 0, "sha256": "", "cluster": cluster}
        Folder(self.path / source).describe(
            Backup(name=name, taken_ns=taken_ns, identity=identity, trial=trial, **fields)
        )

    def lose(self, source, identity, point=None):
        record = msgspec.json.encode(LostSource(identity=identity, point=point))
        self.call(lambda client: client.put(LOST + source, record))

    def restore_all(self):
        async def work(client):
            await (job := recovery.Recovery(client, FolderDestination(self.path), None, None, print)).run()
            return job

        return self.call(work)

    async def restore_vm(self, _place, backup, _key, folder, name, *, start):
        self.restored_vms[name] = folder, backup.taken_ns
        return VmSpec(name=name, uuid=backup.identity, image="", running=False)


@pytest.fixture
def disaster(store, tmp_path, monkeypatch):
    disaster = Disaster(store, tmp_path)
    monkeypatch.setattr(recovery, "VmRestore", lambda *_, **__: mock.Mock(run=disaster.restore_vm))
    monkeypatch.setattr(recovery.Recovery, "_is_serving", mock.AsyncMock(return_value=True))
    return disaster


@pytest.mark.parametrize(
    ("trial", "point", "expected"),
    [(PASSED, None, ("b", 20)), (None, None, ("a", 10)), (PASSED, PointInTime(15, 19), ("a", 10))],
)
def test_a_vm_that_was_renamed_back_comes_from_its_newest_verified_backup(disaster, trial, point, expected):
    disaster.add_backup("vms/a", 10, "1")
    disaster.add_backup("vms/b", 20, "1", trial)
    disaster.add_backup("vms/b", 30, "another")
    disaster.lose("vms/a", "1", point)
    disaster.restore_all()
    assert disaster.restored_vms == {"a": expected}


def test_a_promoted_tenant_still_refuses_the_old_primary(disaster):
    disaster.call(lambda client: client.put(SITES + "shop", msgspec.json.encode(SiteRecord(term=Term(5, 1)))))
    disaster.call(declare_disks_lost)
    (stored,) = disaster.call(lambda client: client.get(SITES + "shop")).kvs
    assert not msgspec.json.decode(stored.value, type=SiteRecord).term.admits(Term())


def test_only_vms_with_a_backup_after_the_stores_are_added_and_only_once(disaster):
    disaster.add_backup("vms/deleted", 90, "1")
    disaster.add_backup("vms/draft", 110, "2")
    disaster.add_backup("vms/new", 120, "2")
    disaster.add_backup("vms/foreign", 110, "3", cluster="theirs")
    disaster.add_backup("vms/renamed", 110, "4")
    disaster.add_backup("vms/given-up", 110, "5")
    disaster.lose("vms/old", "4")
    disaster.call(lambda client: client.put(EXCLUDED + "vms/given-up"))
    disaster.call(declare_disks_lost)
    assert not disaster.restore_all().failed
    assert disaster.restored_vms == {"new": ("new", 120), "old": ("renamed", 110)}
    assert not disaster.restore_all().restored


def test_a_bucket_that_is_newer_than_the_stores_backup_is_restored(disaster, monkeypatch):
    monkeypatch.setattr(recovery.Recovery, "_restore_from", mock.AsyncMock())
    disaster.add_backup("buckets/new", 110, "1")
    disaster.call(declare_disks_lost)
    assert disaster.restore_all().restored == {"buckets/new": 110}


def test_a_chosen_time_leaves_out_later_sources(disaster):
    disaster.add_backup("vms/new", 110, "1")
    disaster.call(lambda client: declare_disks_lost(client, PointInTime(100)))
    assert not disaster.restore_all().restored


def test_a_vm_that_first_ran_after_the_stores_backup_stays_lost_until_its_blank_definition_is_deleted(disaster):
    blank = VmSpec(name="db", uuid="1", image="debian", created_ns=50, running=False)
    disaster.call(lambda client: client.put(VMS + "db", encode_record(blank)))
    disaster.add_backup("vms/db", 110, "1")
    disaster.call(declare_disks_lost)
    for _ in range(2):
        assert "`plasma vm delete db --purge`" in disaster.restore_all().failed["vms/db"]
        assert list(disaster.call(read_lost)) == ["vms/db"]  # This keeps it out of backups.
    disaster.call(lambda client: client.delete(VMS + "db"))
    assert disaster.restore_all().restored == {"vms/db": 110}


def test_a_newer_vm_whose_name_is_taken_is_reported_with_its_command(disaster):
    disaster.add_backup("vms/db", 90, "old")
    disaster.add_backup("vms/db", 110, "new")
    disaster.lose("vms/db", "old")
    disaster.call(declare_disks_lost)
    output = disaster.plasma("backup", "restore-all", disaster.path)
    assert output.exit_code == 9
    assert f"plasma backup restore-vm {disaster.path} db {name_at('vm', 110)} --as NAME" in output.stdout
    assert disaster.restored_vms == {"db": ("db", 90)}


@asynchronous
async def test_cluster_wide_vm_settings_survive_the_loss_of_all_disks():
    client = MemoryClient()
    settings = {LEASE_KEY, SETTINGS_KEY, HOST_STOP_KEY, AUTO_REPAIR_KEY, HOST_TAGS + "n1"}
    for key in (*settings, DRAINS + "n1"):
        await client.put(key, "{}")

    await declare_disks_lost(client)

    assert {stored.key.decode() for stored in await client.get("/plasmacloud/vmc/", prefix=True)} == settings
