"""A backup that lacks SSE-C objects says so in its state, until an operator accepts that."""

import time

import msgspec
import pytest

from plasmacloud.backup.catalog.index import note_listing
from plasmacloud.backup.inventory import read_coverage
from plasmacloud.backup.records import Backup, Defects, Trial
from plasmacloud.backup.source_states import _state_with
from plasmacloud.base.errors import ConfigError
from plasmacloud.lightningstor import records
from plasmacloud.operations.api.backup_coverage_routes import Exclusion, _change_exclusions, _read_coverage
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time


@pytest.mark.parametrize(
    ("defects", "state", "shown"),
    [
        (Defects(), "ok", "ok"),
        (Defects(skipped=2), "ok", "incomplete"),
        (Defects(skipped=2), "no recent backup", "no recent backup"),
        (Defects(skipped=2, error="unreachable"), "ok", "failing"),
        (Defects(skipped=2, error="unreachable"), "damaged", "damaged"),
    ],
)
def test_the_worst_state_of_a_source_is_shown(defects, state, shown):
    assert _state_with(defects, state) == shown


async def add_bucket(client, name, created_ms):
    bucket = records.Bucket(name=name, owner="ann", created_ms=created_ms)
    await client.put(records.BUCKETS + name.encode(), msgspec.json.encode(bucket))


@in_virtual_time
async def test_an_operator_accepts_the_missing_objects_of_one_bucket_but_not_of_its_successor():
    async def states():
        rows = (await _read_coverage(client, None)).sources
        return {each.source: (each.state, each.skipped) for each in rows if each.source != "store"}

    names = ("buckets/photos", "buckets/scans")
    facts = {"name": "", "machine": "n1", "release": "", "size_bytes": 1, "sha256": ""}
    backup = Backup(**facts, taken_ns=time.time_ns(), skipped=2, trial=Trial(at_ns=0, took_s=0))
    client, accept = VirtualClient({}), Exclusion(names[:1], excluded=True, only_sse_c=True)
    for name in ("photos", "scans"):
        await add_bucket(client, name, 1)
        await note_listing(client, "/", f"buckets/{name}", [backup])
    incomplete = dict.fromkeys(names, ("incomplete", 2))
    with pytest.raises(ConfigError, match="'buckets/typo' is not a bucket"):
        await _change_exclusions(client, None, Exclusion((*names, "buckets/typo"), excluded=True, only_sse_c=True))
    assert await states() == incomplete

    await _change_exclusions(client, None, accept)
    assert await states() == incomplete | {"buckets/photos": ("ok", 2)}
    assert not (await read_coverage(client)).excluded
    await _change_exclusions(client, None, Exclusion(names[:1], excluded=False))
    assert await states() == incomplete

    await _change_exclusions(client, None, accept)
    await add_bucket(client, "photos", 2)
    assert await states() == incomplete
