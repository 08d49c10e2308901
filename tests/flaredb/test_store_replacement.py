"""Unmounted and replaced disks."""

import random
import shutil

import msgspec
import pytest

from plasmacloud.base.files.identity import WrongDirectoryError, accept_replacement
from plasmacloud.client import KeyValue
from plasmacloud.flaredb import records
from plasmacloud.flaredb.node.store_identity import claim_directory, remember
from plasmacloud.flaredb.placement import RegionPlacement
from plasmacloud.flaredb.records import KnownStore, MetricsStore, Region, RegionMap, ReplicaReport, Tenant


def view(online, **more):
    """Return the records of one region on the stores 1, 2 and 3."""
    region = Region(id=1, first=0, end=1 << 16, founders=(1, 2, 3), members=(1, 2, 3))
    values = {f"{records.TENANTS}t": Tenant(name="t", regions=(region,))} | {
        records.PREFIX + k: v for k, v in more.items()
    }
    for number in online:
        replicas = {number: ReplicaReport(leads=number == 1, settled=1)}
        values[f"{records.STORES}{number}"] = MetricsStore(id=number, name=f"n{number}", replicas=replicas)
    return {
        key: KeyValue(
            key=key.encode(), value=msgspec.json.encode(value), create_revision=1, mod_revision=1, version=1, lease=0
        )
        for key, value in values.items()
    }


def decided(records_now):
    return RegionPlacement(300, random.Random(1)).decide(RegionMap(records_now), 0)


def test_only_a_replaced_store_is_rebuilt_at_once():
    known = {"known/n4": KnownStore(id=4, path="", identity="", replaces=(3,))}
    assert decided(view((1, 2, 4))) is None
    assert decided(view((1, 2, 4), **known))[1] == "region 1 moves to n4: the store's disk was replaced"


@pytest.mark.parametrize("unmounted", ["disk", "disk/metrics"])
def test_an_empty_directory_is_an_unmounted_disk_until_the_operator_says_otherwise(tmp_path, unmounted):
    path, now = tmp_path / "disk" / "metrics", RegionMap(view({}))
    known = msgspec.json.decode(remember(now, None, path, claim_directory(path, None), 3), type=KnownStore)
    assert claim_directory(path, known) == known.identity
    (tmp_path / unmounted).rename(tmp_path / "elsewhere")
    (tmp_path / unmounted).mkdir()
    with pytest.raises(WrongDirectoryError):
        claim_directory(path, known)
    assert not [*(tmp_path / unmounted).iterdir()]
    accept_replacement(path)
    known = msgspec.json.decode(remember(now, known, path, claim_directory(path, known), 4), type=KnownStore)
    assert known.replaces == (3,)
    shutil.rmtree(path)  # Unmounting cannot remove a directory from a parent that stays.
    assert claim_directory(path, known) != known.identity
