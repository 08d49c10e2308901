"""The commands that delete backups, and that read them without a cluster."""

import asyncio
import os
import shutil
import tomllib

import msgspec
import pytest

from plasmacloud.backup.catalog.index import all_entries, rescan
from plasmacloud.backup.catalog.registry import PLACES, Destination
from plasmacloud.backup.chunks.manifest import Manifest, StoredFile
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.lost_disks import LostSource
from plasmacloud.backup.ownership import claim_home
from plasmacloud.backup.records import LOST
from plasmacloud.backup.services.vms import SavedVm
from plasmacloud.client import Client
from plasmacloud.vmc.model.records import VMS, VmSpec, encode_record
from support.cli import Cli
from support.store import ChainFire

OLD, NEW = "1" * 32, "2" * 32


def spec_of(name, uuid):
    return VmSpec(name=name, uuid=uuid, image="ticker", running=False, memory_mib=48, network="user")


class Source:
    kind = "vm"

    def __init__(self, name, uuid):
        self.below, self._spec = f"vms/{name}", spec_of(name, uuid)

    async def save_chunks(self, client, writer):
        settings = msgspec.json.encode(SavedVm(self._spec, None))
        head = Manifest(source=self.below, identity=self._spec.uuid, settings=settings)
        return await writer.finish(head, {"": StoredFile(100, await writer.add(0, os.urandom(100)))})

    async def try_use(self, client, reader):
        pass


class Cloud:
    """The VM ``app``, whose deleted predecessor was first called ``draft``. Each name has one backup."""

    def __init__(self, store, directory):
        self.store, self.nas, self.plasma = store, directory / "nas", Cli("--endpoints", store.address)
        self.names = self.call(self._populate)

    async def _populate(self, client):
        await client.delete("/plasmacloud/", prefix=True)
        await client.put(PLACES + (nas := Destination.of("", str(self.nas))).id, msgspec.json.encode(nas))
        await client.put(VMS + "app", encode_record(spec_of("app", NEW)))
        home, names = (await claim_home(client, nas.open(), "n1"))[0], []
        for source in (Source("draft", OLD), Source("app", OLD), Source("app", NEW)):
            place = home.below(source.below)
            names.append((await take_backup(client, place, source, machine="n1", key=None, trial=True, keep=9)).name)
        await rescan(client, nas)
        return names

    def call(self, work):
        async def main():
            async with Client(self.store.endpoints, timeout=60) as client:
                return await work(client)

        return asyncio.run(main())

    def identities(self):
        """Return the identity of each backup, on which the files and the catalogue must agree."""
        stored = sorted(each["identity"] for each in Cli().json("backup", "catalog", self.nas)["sources"])
        assert stored == sorted(each.newest.identity for each in self.call(all_entries))
        return stored


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with ChainFire(tmp_path_factory.mktemp("store")) as store:
        yield store


@pytest.fixture
def cloud(store, tmp_path):
    return Cloud(store, tmp_path)


def test_purging_a_deleted_vm_covers_all_its_names_and_spares_its_successor(cloud):
    assert "would delete 2 backups" in cloud.plasma.ok("backup", "purge", OLD, "--dry-run")
    assert "deleted 2 backups of vms/app, vms/draft" in cloud.plasma.ok("backup", "purge", OLD)
    assert cloud.identities() == [NEW]
    assert os.listdir(cloud.nas / "vms/app/chunks") == [cloud.names[2]]
    assert "no backup has the identity" in cloud.plasma("backup", "purge", OLD).stderr


def test_nothing_is_purged_if_the_vm_exists_or_awaits_its_restore_or_a_backup_is_held(cloud):
    assert "still exists" in cloud.plasma("backup", "purge", NEW).stderr
    assert "still exists" in cloud.plasma("backup", "delete", cloud.nas, NEW, "--of", "vms/app").stderr
    cloud.plasma.ok("backup", "hold", cloud.nas, cloud.names[0], "--of", "vms/draft")
    assert "is held by: operator" in cloud.plasma("backup", "purge", OLD).stderr
    cloud.call(lambda client: client.put(LOST + "vms/other", msgspec.json.encode(LostSource(identity=OLD))))
    assert "waiting to be restored" in cloud.plasma("backup", "purge", OLD).stderr
    assert cloud.identities() == [OLD, OLD, NEW]


def test_one_backup_is_deleted_by_its_exact_name(cloud):
    assert "has no backup 'latest'" in cloud.plasma("vm", "backup", "delete", "app", "latest").stderr
    cloud.plasma.ok("vm", "backup", "delete", "app", cloud.names[2])
    assert cloud.identities() == [OLD, OLD]
    cloud.plasma.ok("backup", "delete", cloud.nas, cloud.names[1], "--of", "vms/app")
    cloud.plasma.ok("backup", "delete", "cluster://default", OLD, "--of", "vms/draft")
    assert cloud.identities() == []


def test_a_vms_settings_are_fetched_without_a_cluster(cloud, tmp_path):
    Cli().ok("backup", "fetch", cloud.nas, "--of", "vms/app", "--item", "settings", "--to", file := tmp_path / "vm")
    assert tomllib.loads(file.read_text())["vm"]["app"]["memory"] == "48MiB"
    assert "52:54:00:22:22:22" in file.read_text()
    assert "plasma backup catalog" in Cli()("backup", "list", cloud.nas, "--of", "vms").stderr


def test_the_store_is_restored_from_a_copy_after_its_destination_was_wiped(store, tmp_path):
    plasma, nas, vault = Cli("--endpoints", store.address), tmp_path / "nas", tmp_path / "vault"
    plasma.ok("kv", "del", "--prefix", "/plasmacloud/")
    plasma.ok("backup", "key", key := tmp_path / "key")
    taken = plasma.json("backup", "run", nas, "--key-file", key, "--store-only")
    assert Cli().json("backup", "copy", nas, vault)["copied"] == 1
    owner = (nas / "owner").read_text()
    shutil.rmtree(nas)
    member = ("--name", "r1", "--data-dir", tmp_path / "r1", "--key-file", key)
    assert Cli().json("backup", "restore-store", vault, *member)["backup"] == taken["name"]
    assert (vault / "owner").read_text() == owner
