"""The defaults that an upgrade keeps, and their adoption."""

import json

import msgspec
import pytest
from virtual_cloud import VirtualCloud

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.release_levels import LEVEL, PREVIOUS_LEVEL, LevelError
from plasmacloud.client.calls import refusal
from plasmacloud.control.cluster_defaults import DEFAULTS_KEY, RECOMMENDED, ClusterDefaults, read_defaults
from plasmacloud.control.cluster_level import HOLD_KEY, LEVEL_KEY, advance, check_release
from plasmacloud.operations.defaults import DEFAULTS, DefaultsChange, adopt_if_new, change_defaults, list_defaults
from plasmacloud.rpc.status import RpcError, StatusCode
from plasmacloud.vmc.model.devices import Devices, Disk
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.model.hardware_changes import renaming_warnings
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry
from plasmacloud.vmc.model.records import HOSTS, CloudInit, VmSpec
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.images import default_cloud_init
from plasmacloud.vmc.service.vms.errors import VmError
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time

OF_0_5 = ClusterDefaults(hardware=4, image_cloud_init=False)
UPGRADES = {
    "new": (None, [], RECOMMENDED),
    "0.2.0": (None, [{}], ClusterDefaults(hardware=1, image_cloud_init=False)),
    "0.3.0 with a limited host": (None, [{"hardware": 3}, {}], ClusterDefaults(hardware=3, image_cloud_init=False)),
    "0.4.0": (None, [{"hardware": 4}], OF_0_5),
    "0.5.0": (5, [{"hardware": 4, "release_level": 5}], OF_0_5),
    "0.5.0 without hosts": (5, [], OF_0_5),
    "0.6.0 on trial": (5, [{"hardware": 5, "release_level": 6}], ClusterDefaults(hardware=4, image_cloud_init=True)),
    "0.6.0": (6, [{"hardware": 5, "release_level": 6}], ClusterDefaults(hardware=5, image_cloud_init=True)),
}
"""The stored level and the hosts' records of a cluster, and the defaults that it had."""


async def differing(client):
    return {each.name: each.current for each in await list_defaults(client) if each.current != each.recommended}


def test_a_new_cluster_gets_the_newest_hardware():
    assert RECOMMENDED.hardware == NEWEST


@pytest.mark.parametrize("is_started", [True, False])
@pytest.mark.parametrize("origin", UPGRADES)
@in_virtual_time
async def test_the_defaults_outlive_the_traces_of_the_earlier_release(origin, is_started):
    level, hosts, expected = UPGRADES[origin]
    names = [f"h{number}" for number in range(len(hosts))]
    client = VirtualClient({HOSTS + name: host for name, host in zip(names, hosts, strict=True)})
    if level:
        client.write(LEVEL_KEY, level)
    assert await read_defaults(client) == expected
    await (check_release(client) if is_started else advance(client, without=names))
    for name in names:
        client.write(HOSTS + name, {"hardware": NEWEST, "release_level": LEVEL})
    assert (await advance(client, without=names)).level == LEVEL
    assert await read_defaults(client) == expected


@in_virtual_time
async def test_a_store_user_that_may_not_read_the_record_keeps_the_behaviour_of_0_6():
    def deny(_txn):
        raise refusal(RpcError(StatusCode.PERMISSION_DENIED, "permission denied"))

    (client := VirtualClient({DEFAULTS_KEY: RECOMMENDED})).before_request = deny
    assert await read_defaults(client) == ClusterDefaults(hardware=4, image_cloud_init=True)


@in_virtual_time
async def test_only_a_new_cluster_gets_every_recommendation():
    await adopt_if_new(client := VirtualClient(), "n1")
    assert await differing(client) == {}
    await adopt_if_new(client := VirtualClient({LEVEL_KEY: 5, "/plasmacloud/cluster/v1/machines/n1": {}}), "n1")
    assert (await differing(client)).keys() == DEFAULTS.keys()


@pytest.mark.parametrize("name", DEFAULTS)
@in_virtual_time
async def test_an_adoption_changes_only_the_named_default(name):
    before = await differing(client := VirtualClient({LEVEL_KEY: 5}))
    await change_defaults(client, DefaultsChange(adopt=(name,)))
    assert await differing(client) == {other: value for other, value in before.items() if other != name}


@in_virtual_time
async def test_an_operator_can_return_to_older_values_and_unknown_fields_stay():
    client = VirtualClient({LEVEL_KEY: LEVEL, DEFAULTS_KEY: msgspec.to_builtins(RECOMMENDED) | {"later": 1}})
    await change_defaults(client, DefaultsChange(hardware=4, image_cloud_init=False))
    assert client.read(DEFAULTS_KEY) == {"hardware": 4, "image_cloud_init": False, "later": 1}


@pytest.mark.parametrize(
    ("change", "error", "text"),
    [
        ({"adopt": ("prompts", "colour")}, ConfigError, "there is no default 'colour'"),
        ({"adopt": ("prompts", "hardware"), "hardware": 4}, ConfigError, "cannot both"),
        ({"adopt": ("prompts",), "hardware": NEWEST + 1}, VmError, "there is no hardware version"),
        ({"adopt": ("prompts", "restart-delay")}, LevelError, "restart-delay needs release level"),
        ({"adopt": ("prompts",), "hardware": 4}, LevelError, "cluster-defaults needs release level"),
    ],
)
@in_virtual_time
async def test_a_refused_change_changes_nothing(change, error, text):
    before = await differing(client := VirtualClient({LEVEL_KEY: PREVIOUS_LEVEL, HOLD_KEY: 1}))
    with pytest.raises(error, match=text):
        await change_defaults(client, DefaultsChange(**change))
    assert await differing(client) == before


@pytest.mark.parametrize("defaults", [OF_0_5, RECOMMENDED])
@in_virtual_time
async def test_new_vms_and_images_get_the_defaults_and_a_replaced_image_keeps_its_setting(defaults):
    (cloud := VirtualCloud()).write(DEFAULTS_KEY, defaults)
    cloud.write(IMAGES + "default/old", CatalogEntry(version="1"))
    cloud.write(IMAGES + "default/deleted", CatalogEntry(version=""))
    assert (await vms.launch(cloud, "ticker", "new", dry_run=True)).hardware == defaults.hardware
    chosen = [await default_cloud_init(cloud, "default", name) for name in ("new", "deleted", "old")]
    assert chosen == [defaults.image_cloud_init, defaults.image_cloud_init, None]


DISKS = (Disk(volume="logs", slot=2), Disk(volume="data", slot=0), Disk(volume="scratch", slot=1, bus="scsi"))
SEEDED = VmSpec(name="db", uuid="ab" * 16, image="i", hardware=4, cloud_init="seed", devices=Devices(disks=DISKS))


@pytest.mark.parametrize(
    ("before", "after", "renamed"),
    [
        ({}, {"hardware": 5}, "data from /dev/vdc to /dev/vdb, logs from /dev/vdd to /dev/vdc"),
        ({"cloud_init": ""}, {}, "data from /dev/vdb to /dev/vdc, logs from /dev/vdc to /dev/vdd"),
        ({}, {"devices": Devices(disks=DISKS[:1])}, "logs from /dev/vdd to /dev/vdc"),
        ({"cloud_init": ""}, {"cloud_init": "", "hardware": 5}, ""),
        ({"cloud_init": "", "hardware": 5}, {"hardware": 5}, ""),
        ({}, {"hardware": 5, "devices": Devices(disks=DISKS, guest_type="windows")}, ""),
    ],
)
def test_a_change_that_renames_disks_names_them(before, after, renamed):
    warnings = renaming_warnings(*(msgspec.structs.replace(SEEDED, **each) for each in (before, after)))
    assert [f"disk {renamed};" in each for each in warnings] == [True] * bool(renamed)


@in_virtual_time
async def test_raising_the_hardware_version_warns_even_in_a_dry_run():
    cloud, warnings = VirtualCloud(), []
    await vms.create(cloud, msgspec.structs.replace(SEEDED, image="ticker"), CloudInit(user_data=""))
    await vms.change(cloud, "db", hardware=5, warn=warnings.append, dry_run=True)
    assert "data from /dev/vdc to /dev/vdb" in json.dumps(warnings)
