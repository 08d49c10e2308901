"""Destinations whose secrets are in the store, and jobs that name their VMs."""

import asyncio

import pytest
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client
from plasmacloud.operations.backup.catalog.addition import NewDestination, add_destination
from plasmacloud.operations.backup.catalog.administration import delete_destination
from plasmacloud.operations.backup.catalog.registry import PLACES, SECRETS, Destinations, read_destinations
from plasmacloud.operations.backup.jobs.model import JobSettings
from plasmacloud.operations.backup.jobs.store import delete_job, put_job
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
            job = await put_job(client, "nightly", JobSettings(at="daily", vms=("web",)))
            specs = web, replace(web, name="renamed"), replace(web, name="db", uuid="2")
            assert [job.settings.selects(spec) for spec in specs] == [True, True, False]
            await delete_job(client, "nightly")
            await delete_destination(client, added)
            assert not (await client.get(SECRETS, prefix=True)).kvs

    with ChainFire(tmp_path / "store") as store:
        asyncio.run(scenario())
