"""`plasma vm import` adopts foreign RBD images, and `plasma vm move` takes them out of Ceph and back."""

import asyncio
import uuid

import pytest
from rbd_servers import administrator, definition, rbd_servers

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.process import free_ports
from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client
from plasmacloud.vmc.controller.task import run_controller
from plasmacloud.vmc.model.adopted_images import AdoptedImage
from plasmacloud.vmc.model.quotas import image_refusals
from plasmacloud.vmc.model.records import IMAGE_SERVERS, VmSpec, Volume
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.importing.transfer import END, ImportHeader, frame, import_vm
from plasmacloud.vmc.service.vms.creation import NewVm
from plasmacloud.vmc.storage.rbd.data.adoption import adopt_image, inspect_image
from plasmacloud.vmc.storage.shared.ceph.librbd import Group, create_image, name_of_image, open_image, remove_image
from support.cli import Cli, start_process
from support.wait import DEADLINE_S, wait_until, wait_until_async

MIB = 1 << 20
PROXMOX = "name: db\nmemory: 64\nvirtio0: ceph:vm-100-disk-0,size=1M\nvirtio1: ceph:vm-100-disk-1\n"


@pytest.fixture(scope="module")
def admin(ceph):
    with administrator(ceph) as connection:
        yield connection


def foreign_image(admin, name=None):
    """Create an image that begins with its name, and return its reference."""
    name = name or f"image{uuid.uuid4().hex}"
    create_image(admin, name, 2 * MIB, "")
    with open_image(admin, name, "") as image:
        image.write(0, name.encode())
        return AdoptedImage(image.describe().id, "", name)


def test_an_image_that_others_may_need_is_refused_and_unchanged(admin):
    source = foreign_image(admin)

    def assert_refused(reason):
        for attempt in (lambda: inspect_image(admin, source.name), lambda: adopt_image(admin, source, "a")):
            with pytest.raises(PlasmaError, match=reason):
                attempt()
        assert name_of_image(admin, source.id, "") == source.name

    with open_image(admin, source.name, "") as image:
        assert_refused("is in use by")
        image.create_snapshot("old")
        entry = image.describe()
    assert_refused("has snapshots")
    (group := Group(admin, "group", "")).create()
    group.add_image(entry)
    assert_refused("belongs to an RBD group")


def test_only_one_volume_gets_an_image_and_may_repeat_its_claim(admin, ceph):
    source = foreign_image(admin)
    entry = adopt_image(admin, source, "a-01234567.root")
    ceph.run("rados", "-p", ceph.pool, "cp", f"rbd_id.{entry.name}", f"rbd_id.{source.name}")  # an unfinished rename
    with pytest.raises(PlasmaError, match="renamed, deleted or adopted"):
        adopt_image(admin, source, "b-01234567.root")
    assert adopt_image(admin, source, "a-01234567.root") == entry
    for name, reason in ((source.name, "no RBD image"), (entry.name, "already belongs"), ("a@b", "not a valid")):
        with pytest.raises(PlasmaError, match=reason):
            inspect_image(admin, name)


def test_a_later_image_of_the_same_name_is_not_adopted(admin):
    source = foreign_image(admin)
    remove_image(admin, source.name, "")
    later = foreign_image(admin, source.name)
    with pytest.raises(PlasmaError, match="renamed, deleted or adopted"):
        adopt_image(admin, source, "a")
    assert name_of_image(admin, later.id, "") == later.name


def test_an_image_cannot_be_adopted_without_authorization():
    async def stream():
        vm = NewVm(name="web", image="blank", running=False, disk_bytes=MIB)
        yield frame(ImportHeader(vm=vm, adopt={"root": "image"})) + END

    def forbid():
        raise PermissionError

    with pytest.raises(PermissionError):
        asyncio.run(import_vm(None, "web", stream(), None, authorize_adoption=forbid))
    spec = VmSpec(name="web", uuid="", image="rbd:1:/a", volumes=(Volume(name="data", image="rbd:2:/b"),))
    assert len(list(image_refusals(None, spec, {}))) == 2


def test_an_adopted_vm_moves_to_a_built_in_pool_and_back(admin, ceph, vm_store, tmp_path):
    cli, config = Cli("--endpoints", vm_store.address, "--timeout", "60s"), tmp_path / "100.conf"
    root, data, bystander = (foreign_image(admin, f"vm-100-disk-{number}") for number in range(3))
    config.write_text(PROXMOX)

    def assert_data():
        for disk, source in (("root", root), ("disk1", data)):
            cli.ok("vm", "export-disk", "db", tmp_path / "disk.raw", "--disk", disk, "--force")
            assert (tmp_path / "disk.raw").read_bytes() == source.name.encode().ljust(2 * MIB, b"\0")

    def operate():
        command = ("vm", "import", config, "--disk", f"virtio0=rbd:{root.name}")
        assert "either all disks" in cli.fails(*command)
        assert "different RBD images" in cli.fails(*command, "--disk", f"virtio1=rbd:{root.name}")
        command += ("--disk", f"virtio1=rbd:{data.name}")
        assert "only a pool in Ceph" in cli.fails(*command, "--pool", "local")
        assert "adopted in place" in cli.ok("vm", "import", f"rbd:{bystander.name}", "--network", "none", "--dry-run")
        cli.ok(*command)
        assert name_of_image(admin, root.id, "").startswith("db-")
        assert_data()
        for pool in ("local", "default"):
            cli.ok("vm", "move", "db", "--pool", pool)
            assert_data()
        wait_until(lambda: not any(name_of_image(admin, source.id, "") for source in (root, data)))
        assert name_of_image(admin, bystander.id, "") == bystander.name

    async def run():
        async def pools_are_up():
            pools = (await vms.read_inventory(client)).pools.values()
            return sum(bool(it.images) for it in pools) == len(await client.get(IMAGE_SERVERS, prefix=True)) == 2

        async with (
            Client(vm_store.endpoints, timeout=DEADLINE_S) as client,
            rbd_servers(client, definition(ceph), tmp_path, hosts=("h1",)),
        ):
            controller = asyncio.create_task(run_controller(client, "h1"))
            try:
                await wait_until_async(pools_are_up)
                await asyncio.to_thread(operate)
            finally:
                await cancel_all(controller)

    options = ("--name", "local", "--data-dir", tmp_path / "pool", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
    server = start_process(*cli.args, "pool", "serve", "--replicas", 1, *options, log_path=tmp_path / "pool.log")
    try:
        asyncio.run(run())
    finally:
        server.kill()
