"""Moves between two built-in pools, with real storage servers and the real controller."""

import asyncio
import contextlib

import pytest
from msgspec.structs import replace
from nbd_client import NbdClient

from plasmacloud.base import failure_timeouts
from plasmacloud.base.process import free_ports
from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client, OutcomeUnknown, Txn, put
from plasmacloud.vmc.controller.task import run_controller
from plasmacloud.vmc.model.records import COPIES, EXPORTS, IMAGE_SERVERS, OWNERS, POOLS, SERVERS, VMS, encode_record
from plasmacloud.vmc.model.settings import Configuration, WantedDisk
from plasmacloud.vmc.model.vm_definitions import ORPHANS
from plasmacloud.vmc.service import tasks, vms
from plasmacloud.vmc.service.disk_reader import find_copies, open_disk
from plasmacloud.vmc.service.importing.transfer import END, DiskWrite, ImportHeader, frame, import_vm
from plasmacloud.vmc.service.moving import plan
from plasmacloud.vmc.service.moving.operation import move_vm
from plasmacloud.vmc.service.moving.staging import cancel_move
from plasmacloud.vmc.service.requests.rename import rename
from plasmacloud.vmc.service.snapshots.operations import create_snapshot
from plasmacloud.vmc.service.vms.creation import NewVm
from plasmacloud.vmc.service.vms.reads import read_keys
from support.cli import Cli, start_process
from support.wait import DEADLINE_S, wait_until_async

MIB = 1 << 20
OLD, NEW = b"o" * 512, b"n" * 512
STAGING, EXCHANGE = 1, 2
"""The two transactions of a move."""


class Died(BaseException):
    """The process that moves the VM has died."""


async def die():
    raise Died


async def lose_response():
    raise OutcomeUnknown("the connection broke")


class Interrupted:
    """A client that calls a function before or after the first attempt of one of a move's transactions."""

    def __init__(self, client, transaction, **calls):
        self._client, self._transaction, self._calls = client, transaction, calls

    def __getattr__(self, name):
        return getattr(self._client, name)

    async def txn(self, txn, **options):
        matches = not txn.read_only and repr(txn.success).count(VMS) == self._transaction
        if matches and "before" in self._calls:
            await self._calls.pop("before")()
        result = await self._client.txn(txn, **options)
        if matches and result.succeeded and "after" in self._calls:
            await self._calls.pop("after")()
        return result


class Restored:
    """A client whose reads have another cluster ID, as after a restore of the store."""

    def __init__(self, client):
        self._client = client

    def __getattr__(self, name):
        return getattr(self._client, name)

    async def get(self, *arguments, **options):
        answer = await self._client.get(*arguments, **options)
        return replace(answer, header=replace(answer.header, cluster_id=answer.header.cluster_id ^ 1))


@pytest.fixture(scope="module")
def pools(store, tmp_path_factory):
    """Run one server of the pool ``default`` and two of ``other``, and return their parent directory."""
    directory = tmp_path_factory.mktemp("pools")
    long_leases = {failure_timeouts.VARIABLE: "30s"}
    with contextlib.ExitStack() as stack:
        for name, port in zip(("default", "other", "other"), free_ports(3), strict=True):
            data = directory / f"{name}-{port}"
            serve = ("pool", "serve", "--name", name, "--data-dir", data, "--listen", f"127.0.0.1:{port}")
            serve += ("--replicas", 1) if name == "default" else ()
            server = start_process("--endpoints", store, *serve, log_path=data.with_suffix(".log"), env=long_leases)
            stack.callback(server.kill)
        yield directory


class Web:
    """The stopped VM ``web``, which has two disks."""

    def __init__(self, client, directory):
        self.client, self._directory = client, directory

    async def create(self):
        async def stream():
            disks = {"data": WantedDisk(size_bytes=2 * MIB)}
            yield frame(ImportHeader(vm=NewVm(name="web", image="blank", running=False, disk_bytes=MIB, disks=disks)))
            yield frame(DiskWrite(disk="root", offset=0, length=512)) + OLD
            yield frame(DiskWrite(disk="data", offset=MIB, length=4)) + b"data" + END

        async def pools_are_up():
            return len(await read_keys(self.client, POOLS, SERVERS, IMAGE_SERVERS)) == 2 + 3 + 3

        await wait_until_async(pools_are_up)
        await import_vm(self.client, "web", stream(), None)
        await self.until_idle()

    async def vm(self):
        return (await vms.read_inventory(self.client)).vms["web"]

    async def until(self, condition):
        async def look():
            return condition((await vms.read_allocator(self.client, "default")).placement)

        return await wait_until_async(look, explain=lambda: "\n".join(it.read_text() for it in self._files("*.log")))

    async def until_idle(self):
        await self.until(lambda now: plan.idle_disk(now, now.inventory.vms["web"]))

    async def move(self, pool="other", transaction=None, **calls):
        return await move_vm(Interrupted(self.client, transaction, **calls), "web", pool, None)

    async def leave_unfinished_move(self):
        with pytest.raises(Died):
            await self.move("other", EXCHANGE, before=die)

    async def run_guest(self):
        """Write `NEW` in a new generation, as a guest would between a start and a stop."""
        owner = (await self.vm()).owner
        owner = replace(owner, generation=owner.generation + 1)
        await self.client.put(OWNERS + "web", encode_record(replace(owner, host="h1")))
        export = await self.until(lambda now: (it := now.inventory.vms["web"].current_export) and it.name and it)
        async with NbdClient(export.address, export.name) as disk:
            await disk.write(0, NEW)
        await self.client.put(OWNERS + "web", encode_record(owner))
        await self.until_idle()

    async def assert_only_in(self, pool, first_sector=OLD):
        spec = (await self.vm()).spec
        assert spec.pool == pool
        async with open_disk(self.client, spec, None) as disk:
            assert await disk.read("", 0, MIB) == first_sector.ljust(MIB, b"\0")
            assert await disk.read("data", 0, 2 * MIB) == (bytes(MIB) + b"data").ljust(2 * MIB, b"\0")
        await self.until(lambda now: [*now.inventory.vms] == ["web"])
        await self.until(lambda _: self._volumes() == self._files(f"{pool}-*/disks/{spec.disk}*.raw"))

    async def delete(self):
        for vm in (await vms.read_inventory(self.client)).vms:
            with contextlib.suppress(vms.NoSuchVm):
                await vms.delete(self.client, vm, purge=True)
        await self.until(lambda now: not now.inventory.vms and not self._volumes())

    def _volumes(self):
        return self._files("*/disks/*.raw") | self._files("*/snapshots/*")

    def _files(self, pattern):
        return set(self._directory.glob(pattern))


@pytest.fixture
def with_web(store, pools):
    async def run(test):
        async with Client([store], timeout=DEADLINE_S) as client:
            web, controller = Web(client, pools), asyncio.create_task(run_controller(client, "h1"))
            try:
                await web.create()
                await test(web)
            finally:
                await web.delete()
                await cancel_all(controller)

    return lambda test: asyncio.run(run(test))


def test_a_vm_moves_there_and_back_with_its_identity_and_data(with_web, store):
    async def test(web):
        before, cli = (await web.vm()).spec, Cli("--endpoints", store, "--timeout", "60s")
        assert "web is in the pool other" in await asyncio.to_thread(cli.ok, "vm", "move", "web", "--pool", "other")
        assert len((await find_copies(web.client, (await web.vm()).spec))[1].complete) == 2
        await web.run_guest()
        await vms.change(web.client, "web", configuration=Configuration(replicas=2))
        with pytest.raises(vms.VmError, match="on 1 of the 2 machines"):
            await web.move("default")
        await vms.change(web.client, "web", configuration=Configuration(replicas=0))
        await web.move("default", EXCHANGE, after=lose_response)
        await web.assert_only_in("default", NEW)
        assert replace((await web.vm()).spec, original_name="") == replace(before, former_pools=("other",))

    with_web(test)


def test_a_move_survives_an_interruption_at_each_step(with_web):
    def interrupt(*_):
        raise Died

    async def test(web):
        with pytest.raises(Died):
            await move_vm(web.client, "web", "other", None, progress=interrupt)
        with pytest.raises(Died):
            await web.move("other", STAGING, before=die)
        await web.assert_only_in("default")
        with pytest.raises(Died):
            await web.move("other", STAGING, after=die)
        (staging,) = plan.staging_specs(await vms.read_inventory(web.client))
        await web.leave_unfinished_move()
        with pytest.raises(Died):
            await web.move("other", EXCHANGE, after=die)
        await web.assert_only_in("other")
        await web.move()
        assert (await web.vm()).spec.disk == staging.disk

    with_web(test)


def test_an_outdated_copy_never_replaces_the_disk(with_web):
    async def test(web):
        with pytest.raises(vms.Busy, match="its disks have changed"):
            await web.move("other", EXCHANGE, before=web.run_guest)
        await web.assert_only_in("default", NEW)

    with_web(test)


def test_a_new_snapshot_stops_a_move_which_can_then_be_cancelled(with_web):
    async def test(web):
        with pytest.raises(vms.VmError, match="cannot move to another pool: late"):
            await web.move("other", EXCHANGE, before=lambda: create_snapshot(web.client, "web", "late", None))
        (staging,) = plan.staging_specs(await vms.read_inventory(web.client))
        with pytest.raises(vms.VmError, match="only holds the copy"):
            await vms.start(web.client, staging.name)
        (task,) = (each for each in await tasks.read_tasks(web.client) if each.id == "move/web")
        await tasks.cancel(web.client, task)
        await web.until(lambda now: [*now.inventory.vms] == ["web"])
        assert (await web.vm()).spec.pool == "default"

    with_web(test)


def test_a_store_that_forgot_the_end_of_a_move_keeps_the_newer_copy(with_web):
    async def test(web):
        await web.leave_unfinished_move()
        source = await web.until(lambda now: plan.idle_disk(now, now.inventory.vms["web"]))
        assert source.fingerprint(store_id=1) != source.fingerprint(store_id=2)
        backup = await read_keys(web.client, VMS, OWNERS, EXPORTS, COPIES)
        await web.move()
        await web.run_guest()
        await web.assert_only_in("other", NEW)
        await web.client.txn(Txn().then(*(put(key, kv.value) for key, kv in backup.items())))
        await web.until(lambda now: now.inventory.vms["web"].export.data_missing)
        with pytest.raises(vms.VmError, match="may have the only current data"):
            await web.move("default")
        await vms.delete(web.client, "web", purge=True)
        (staging,) = await web.until(lambda now: "web" not in now.inventory.vms and now.inventory.vms)
        assert not (await rename(web.client, staging, "web")).staging
        await web.assert_only_in("other", NEW)

    with_web(test)


def test_a_restored_store_keeps_a_copy_whose_pool_has_reported_no_use(with_web):
    async def test(web):
        await web.leave_unfinished_move()  # These are also the restored records until the target pool reports.
        (staging,) = plan.staging_specs(await vms.read_inventory(web.client))
        with pytest.raises(vms.VmError, match="the store was restored"):
            await cancel_move(Restored(web.client), "web", None)
        for pool in ("default", "other"):
            with pytest.raises(vms.VmError, match="the store was restored"):
                await move_vm(Restored(web.client), "web", pool, None)
        assert plan.staging_specs(await vms.read_inventory(web.client)) == [staging]
        await vms.delete(web.client, staging.name)
        await move_vm(Restored(web.client), "web", "other", None)
        await web.assert_only_in("other")

    with_web(test)


def test_only_a_stopped_vm_moves_and_one_without_a_disk_needs_no_copy(with_web):
    async def test(web):
        with pytest.raises(vms.NoSuchPool):
            await web.move("missing")
        await vms.start(web.client, "web")
        with pytest.raises(vms.VmRuns):
            await web.move()
        new = await vms.launch(web.client, "ticker", "new", running=False)
        await move_vm(web.client, "new", "other", None)
        assert (await vms.read_inventory(web.client)).vms["new"].spec == replace(
            new, pool="other", former_pools=("default",)
        )

    with_web(test)


def test_a_vm_whose_first_start_the_store_forgot_moves_only_with_its_disk(with_web):
    async def test(web):
        await vms.delete(web.client, "web", purge=True)
        await web.until(lambda now: not now.inventory.vms)
        spec = await vms.launch(web.client, "ticker", "web", running=False)
        report = f"{ORPHANS}server/{spec.disk}"
        await web.client.put(report, b"{}")
        with pytest.raises(vms.VmError, match="the store does not know") as refusal:
            await web.move()
        assert f"plasma pool adopt {spec.disk}" in refusal.value.hint
        assert (await web.vm()).spec == spec
        await web.client.delete(report)

    with_web(test)


def test_a_vm_without_a_known_disk_does_not_leave_an_offline_pool(with_web):
    async def test(web):
        spec = replace(await vms.launch(web.client, "ticker", "new", running=False), pool="offline")
        await web.client.put(VMS + "new", encode_record(spec))
        with pytest.raises(vms.VmError, match="'offline' is offline"):
            await move_vm(web.client, "new", "other", None)
        assert (await vms.read_inventory(web.client)).vms["new"].spec == spec

    with_web(test)
