"""A rewritten record keeps the fields of later releases, and a writer that is too old refuses."""

import json

import msgspec
import pytest
from client_calls import run_with_client
from msgspec.structs import replace

from plasmacloud.base.release_levels import LEVEL, LevelError
from plasmacloud.common.network_model.records import Central, Voter
from plasmacloud.control.record_rewrite import NEEDED_LEVEL, rewrite
from plasmacloud.flaredb import records as metrics
from plasmacloud.flaredb.operations import update_tenant
from plasmacloud.lightningstor import records as objects
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.object_change import HeadState, ObjectChange
from plasmacloud.lightningstor.operations import set_leaving, set_policies
from plasmacloud.vmc.model.devices import Devices, Plugged
from plasmacloud.vmc.model.records import COPIES, VMS, VmSpec, Volume
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.service.vms.writes import update_spec
from plasmacloud.vmc.storage.shared.disks.record_view import RecordView

SPEC = VmSpec(name="db", uuid="u", image="i", volumes=(Volume(name="a"), Volume(name="b")), devices=Devices(vlan=7))
REPLICAS = Copies(vm="db", uuid="u", pool="p", epoch=1, server="s")
BUCKET = objects.Bucket(name="logs", owner="ann", created_ms=1)


def rewritten(stored, record):
    encoded = rewrite(json.dumps(stored).encode(), record)
    assert msgspec.json.decode(encoded, type=type(record)) == record
    return json.loads(encoded)


def test_unknown_fields_stay_with_the_part_that_they_describe():
    stored = msgspec.to_builtins(SPEC) | {"later": [1]}
    stored["devices"]["later"], stored["volumes"][0]["later"], stored["volumes"][1]["later"] = 2, "of a", "of b"
    after = rewritten(
        stored, replace(SPEC, volumes=(Volume(name="b", size_bytes=9), Volume(name="c")), devices=Devices())
    )
    assert (after["later"], after["devices"]) == ([1], {"later": 2})
    assert [volume.get("later") for volume in after["volumes"]] == ["of b", None]
    assert "later" not in rewritten(stored, replace(SPEC, uuid="another VM of this name"))


def test_a_removed_entry_of_a_mapping_is_not_an_unknown_field():
    after = rewritten({"voters": {"n1": {"later": 1}, "n2": {"later": 2}}}, Central(voters={"n2": Voter("a", False)}))
    assert {name: voter["later"] for name, voter in after["voters"].items()} == {"n2": 2}


def test_a_part_with_only_unknown_fields_is_not_omitted():
    assert rewritten({"devices": {"later": 1}}, Plugged()) == {"devices": {"later": 1}}


@pytest.mark.parametrize("stored", [None, b"", b"[1]", b"\xff", msgspec.json.encode(SPEC)])
def test_without_unknown_fields_the_encoding_is_the_usual_one(stored):
    assert rewrite(stored, SPEC) == msgspec.json.encode(SPEC)


def test_an_object_is_not_changed_if_it_uses_an_appended_field():
    def change(appended):
        stored = objects.pack(objects.Version(blob=[bytes(16), 5, False, 0, b"", appended]))
        return ObjectChange(None, BUCKET, "key", HeadState(1, objects.decode_version(stored), 1, stored))

    assert change(0).head.blob.size == 5
    with pytest.raises(S3Error, match="too old"):
        change(16)


async def commit_replicas(client):
    view = RecordView(client, None)
    async with client.mirror([COPIES]) as view.mirror:
        await view.put(COPIES + "db-u", replace(REPLICAS, epoch=2))


WRITERS = {
    VMS + "db": (SPEC, lambda client: update_spec(client, "db", lambda spec, _: replace(spec, cpus=2))),
    COPIES + "db-u": (REPLICAS, commit_replicas),
    metrics.TENANTS + "t": (
        metrics.Tenant(name="t"),
        lambda client: update_tenant(client, "t", lambda tenant: replace(tenant, max_series=5)),
    ),
    objects.BUCKETS.decode() + "logs": (
        BUCKET,
        lambda client: Catalog(client, "n1").update_bucket("logs", lambda bucket: replace(bucket, quota_bytes=5)),
    ),
    objects.ACCESS_KEYS.decode() + "key": (
        objects.AccessKey(id="key", secret="s", user="ann", policies={"old": "{}"}),
        lambda client: set_policies(client, "key", {}),
    ),
    objects.DISKS + "d": (
        objects.ObjectDisk(id="d", server="n1", path="/", size_bytes=1, leaving=True),
        lambda client: set_leaving(client, "d", leaving=False),
    ),
}


@pytest.mark.parametrize("key", WRITERS)
def test_a_writer_keeps_unknown_fields_and_refuses_a_record_of_a_higher_level(store, key):
    record, change = WRITERS[key]

    async def scenario(client):
        await client.put(key, json.dumps(msgspec.to_builtins(record) | {"later": 1}))
        await change(client)
        stored = (await client.get(key)).first.value
        assert json.loads(stored)["later"] == 1
        assert msgspec.json.decode(stored, type=type(record)) != record

        written = await client.put(key, json.dumps(msgspec.to_builtins(record) | {NEEDED_LEVEL: LEVEL + 1}))
        with pytest.raises(LevelError, match="too old"):
            await change(client)
        assert (await client.get(key)).first.mod_revision == written.header.revision

    run_with_client(store, scenario)
