"""Destinations whose secrets are in the store, and jobs that name their VMs."""

import asyncio

import pytest
from msgspec.structs import replace

from plasmacloud.backup.catalog.addition import NewDestination, add_destination
from plasmacloud.backup.catalog.administration import delete_destination
from plasmacloud.backup.catalog.registry import PLACES, SECRETS, Destination, Destinations, read_destinations
from plasmacloud.backup.jobs.machine_table import Machine, MachineTable
from plasmacloud.backup.jobs.model import JobSettings, TableSettings
from plasmacloud.backup.jobs.store import BACKUP_JOBS
from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client
from plasmacloud.vmc.model.records import VMS, VmSpec, encode_record
from support.store import ChainFire


def test_a_destination_keeps_its_key_until_it_is_deleted_and_a_job_follows_a_renamed_vm(tmp_path):
    new, web = NewDestination(place=str(tmp_path / "nas"), key="5a" * 32), VmSpec(name="web", uuid="1", image="")
    refusals = [
        ("default", {"key": "00" * 32}, "already exists"),
        ("other", {}, "already exists"),
        ("other", {"key": "secret"}, "64 hexadecimal"),
        ("other", {"place": "nas"}, "absolute path"),
        ("other", {"place": str(tmp_path)}, "neither empty"),
        ("other", {"place": str(tmp_path / "unmounted/nas")}, "not a directory"),
        ("other", {"place": "s3://vault"}, "needs an endpoint"),
    ]

    async def scenario():
        async with Client([store.address]) as client:
            for _ in range(2):
                await add_destination(client, Destinations(), "default", new)
            for name, changes, message in refusals:
                with pytest.raises(ConfigError, match=message):
                    await add_destination(client, Destinations(), name, replace(new, **changes))
            (added,) = await read_destinations(client)
            assert await Destinations().key_for_writing(client, added) == b"Z" * 32
            assert "ZZZZ" not in repr(added)
            assert b"secrets" not in (await client.get(PLACES + added.id)).first.value
            with pytest.raises(ConfigError):
                replace(added, secrets=None).read_key()

            await client.put(VMS + "web", encode_record(web))
            job = await BACKUP_JOBS.put(client, "nightly", JobSettings(at="daily", vms=("web",)))
            specs = web, replace(web, name="renamed"), replace(web, name="db", uuid="2")
            assert [job.settings.selects(spec) for spec in specs] == [True, True, False]
            await client.delete(VMS + "web")
            await client.put(VMS + "renamed", encode_record(specs[1]))
            job = await BACKUP_JOBS.put(client, "nightly", JobSettings(at="hourly", vms=("missing", "web")))
            assert (job.settings.vms, job.settings.vm_uuids) == (("missing", "renamed"), ("", "1"))
            await BACKUP_JOBS.delete(client, "nightly")
            await delete_destination(client, added)
            assert not (await client.get(SECRETS, prefix=True)).kvs

    with ChainFire(tmp_path / "store") as store:
        asyncio.run(scenario())


@pytest.mark.parametrize("name", ["default", "nas"])
def test_a_table_without_a_key_file_uses_the_stored_key_of_its_place(tmp_path, name):
    to = Destination.of("", str(tmp_path / "nas"))
    table = MachineTable(Machine("n1"), TableSettings(place=to.place, every_s=3600, keep={}), to, [to])

    async def scenario():
        async with Client([store.address]) as client:
            await add_destination(client, Destinations(), name, NewDestination(place=to.place, key="5a" * 32))
            await table.refresh(client)
            _, used, job = table.current()
            assert job is not None
            assert {each.read_key() for each in (used, *await read_destinations(client))} == {b"Z" * 32}
            assert b"secrets" not in (await client.get(PLACES + to.id)).first.value

    with ChainFire(tmp_path / "store") as store:
        asyncio.run(scenario())
