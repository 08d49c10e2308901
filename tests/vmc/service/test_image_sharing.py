"""An image belongs to its project until it is shared, and the images of earlier releases keep their access."""

from unittest import mock

import msgspec
import pytest
from team_cloud import IMAGES, VM, with_cloud

from plasmacloud.backup.chunks.manifest import StoredFile
from plasmacloud.backup.services import images as image_backups
from plasmacloud.vmc.model.image_catalog import IMAGES as CATALOG
from plasmacloud.vmc.model.image_catalog import decode_entry
from plasmacloud.vmc.service.image_sharing import is_shared, read_catalog, set_shared, state_earlier_sharing
from plasmacloud.vmc.storage.shared.images.catalog import Content, publish_entry, swap_entry
from support.memory_store import MemoryClient, asynchronous

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")


@with_cloud
async def test_another_project_can_neither_see_nor_use_an_image_of_default_until_it_is_shared(cloud):
    with mock.patch.dict(IMAGES, {"payroll": 1 << 20}):
        await cloud.advertise()
    await publish_entry(cloud.client, f"{CATALOG}default/payroll", Content("1", "payroll.raw"))
    await cloud.ok("ann", "PUT", "/v1/vms/web@shop", VM | {"running": False})
    uses = (
        ("PUT", "/v1/vms/copy@shop", {"image": "payroll", "running": False}),
        ("PUT", "/v1/vms/other@shop", VM | {"running": False, "disks": {"data": {"image": "payroll@default"}}}),
        ("PUT", "/v1/vms/web@shop", VM | {"running": False, "disks": {"data": {"image": "payroll"}}}),
    )

    async def check_private():
        assert "payroll" not in str(await cloud.ok("ann", "GET", "/v1/pools"))
        assert "payroll" not in (await cloud.send("ann", "PUT", "/v1/vms/x@shop", {"image": "absent"})).text
        await cloud.refused("ann", "PUT", "/v1/vms/x@shop", {"image": "payroll"}, "has no image")

    await check_private()
    for use in uses:
        await cloud.refused("ann", *use, "has no image")
    await cloud.refused("ann", "PATCH", "/v1/images/payroll", {"shared": True}, "image.put")
    await cloud.refused("ann", "PATCH", "/v1/images/debian@shop", {"shared": True}, "only the images of")
    await cloud.ok("root", "PATCH", "/v1/images/payroll", {"shared": True})
    assert "payroll" in str(await cloud.ok("ann", "GET", "/v1/pools"))
    for use in uses:
        await cloud.ok("ann", *use)
    with mock.patch("plasmacloud.vmc.service.image_sharing.require"):  # The scripted servers state no release.
        await cloud.ok("root", "PATCH", "/v1/images/payroll", {"shared": False})
    await check_private()


@asynchronous
async def test_sharing_survives_a_replacement_but_not_a_deletion():
    client, seen = MemoryClient(), []
    await publish_entry(client, f"{CATALOG}default/debian", Content("1", "debian.raw"))
    await set_shared(client, "default", "debian", shared=True)
    for content in (Content("2", "debian.raw"), Content(), Content("3", "debian.raw")):
        await publish_entry(client, f"{CATALOG}default/debian", content)
        seen.append(is_shared(await read_catalog(client), "default", "debian"))
    assert seen == [True, False, False]


@asynchronous
async def test_earlier_images_keep_their_access_before_and_after_the_migration():
    client = MemoryClient()
    for name, version in (("old", "1"), ("deleted", ""), ("own@shop", "1")):
        await client.put(f"{CATALOG}default/{name}", msgspec.json.encode({"version": version}))
    await publish_entry(client, f"{CATALOG}default/new", Content("1", "new.raw"))
    expected = {"old": True, "deleted": False, "own@shop": False, "new": False}
    for _ in range(2):
        catalog = await read_catalog(client)
        assert {name: is_shared(catalog, "default", name) for name in expected} == expected
        await state_earlier_sharing(client)
    assert {name: decode_entry(catalog[f"{CATALOG}default/{name}"]).shared for name in expected} == expected


@asynchronous
async def test_a_restored_image_is_shared_as_in_its_backup_unless_the_catalog_knows_it():
    client, reader = MemoryClient(), mock.Mock()
    saved = {"public": "yes", "private": "no", "old": None, "old@shop": None, "withdrawn": "yes"}
    reader.manifest.unreadable, reader.manifest.files = {}, {}
    for name, shared in saved.items():
        reader.manifest.files[name] = StoredFile(
            0, [], headers={"format": "raw"} | ({"shared": shared} if shared else {})
        )
    await publish_entry(client, f"{CATALOG}default/withdrawn", Content("1", "withdrawn.raw"))

    async def imported(_servers, request, *_):
        await swap_entry(client, key := f"{CATALOG}default/{request.name}", (await client.get(key)).first, Content("2"))

    with mock.patch.multiple(
        image_backups,
        image_servers=mock.AsyncMock(return_value={"default": [mock.Mock(address="empty")]}),
        list_everywhere=mock.AsyncMock(return_value={"empty": ()}),
        import_everywhere=imported,
    ):
        outcome = await image_backups.restore_images(client, reader, "default", None, lambda _: None)
    catalog = await read_catalog(client)
    assert (outcome.restored, outcome.missing) == (len(saved), {})
    assert [name for name in saved if is_shared(catalog, "default", name)] == ["public", "old"]
