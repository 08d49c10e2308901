"""The fence and the confinement of RBD clients, against a real Ceph with cephx."""

import asyncio
import contextlib
import errno
import functools
import os
import secrets
import signal
import subprocess
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace
from rbd_servers import administrator, connect_as, definition

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.grants import Instance
from plasmacloud.vmc.storage.rbd import grants, guest_users
from plasmacloud.vmc.storage.rbd.access_check import check_access
from plasmacloud.vmc.storage.rbd.data import disk_cleanup
from plasmacloud.vmc.storage.rbd.data.snapshots import group_of
from plasmacloud.vmc.storage.rbd.disk import RbdDisk
from plasmacloud.vmc.storage.rbd.ownership import check_owner
from plasmacloud.vmc.storage.shared.ceph import fence
from plasmacloud.vmc.storage.shared.ceph.client_ledger import AFTER_EXIT_S, forget_dead_clients, note_client
from plasmacloud.vmc.storage.shared.ceph.disk_record import Fenced, read_record, register_guest, update_record
from plasmacloud.vmc.storage.shared.ceph.fence import read_blocklist
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, CephError, Locker
from plasmacloud.vmc.storage.shared.ceph.librbd import create_image, open_image
from plasmacloud.vmc.storage.shared.ceph.owned_images import delete_owned, planned_image
from plasmacloud.vmc.storage.shared.disks.usage import Usage
from support.wait import wait_until


@pytest.fixture(scope="module")
def admin(ceph):
    with administrator(ceph) as connection:
        yield connection


@pytest.fixture
def pool(admin, tmp_path):
    return SimpleNamespace(ceph=admin, config=admin.config, server="s", directory=tmp_path, changed=lambda _disk: None)


@pytest.fixture
def disk(pool):
    """A disk that is open to generation 1. Its only image has the disk's name."""
    return asyncio.run(create_disk(pool))


async def create_disk(pool):
    disk = await take_over(pool, secrets.token_hex(4))
    create_image(pool.ceph, disk.name, 1 << 20)
    with open_image(pool.ceph, disk.name, read_only=True) as image:
        await disk.update(lambda record: replace(record, volumes={"": image.describe()}))
    await fail_over(disk, 1)
    return disk


async def take_over(pool, name):
    disk = RbdDisk(pool, name)
    await disk.take_over(lambda: asyncio.sleep(0, True))
    await disk.fence()
    return disk


async def fail_over(disk, generation):
    await disk.advance(generation, 0, has_host=True)
    await disk.open(generation)


def wait_until_unwatched(admin, entry):
    with open_image(admin, entry.name, read_only=True) as image:
        wait_until(lambda: not image.watchers())


def error_of(call, *arguments):
    with pytest.raises(CephError) as raised:
        call(*arguments)
    return raised.value.errno


@pytest.mark.parametrize("has_brief_entry", [False, True])
def test_a_client_without_a_lock_or_a_watch_is_fenced_for_years(admin, disk, has_brief_entry):
    data = disk.record.volumes[""].data_prefix + ".0000000000000000"
    with connect_as(admin, disk.user(1)) as guest:
        register_guest(admin, disk.name, 1, [guest.address])
        if has_brief_entry:
            fence.blocklist(admin, guest.address, 3600)
            with pytest.raises(CephError, match=f"blocklist rm {guest.address}"):
                asyncio.run(fail_over(disk, 2))
            fence.remove_from_blocklist(admin, guest.address)
        asyncio.run(fail_over(disk, 3))
        assert error_of(guest.compare_and_swap, data, None, b"late") == errno.ESHUTDOWN
    assert disk.record.fenced == (guest.address,)
    assert read_blocklist(admin)[guest.address] > 3000 * 86400
    assert error_of(guest_users.read_key, admin, disk.user(1)) == errno.ENOENT


def test_a_client_that_missed_the_fence_is_never_admitted_although_its_ticket_is_valid(admin, disk):
    with connect_as(admin, disk.user(1)) as guest:
        asyncio.run(fail_over(disk, 2))
        assert guest.read(disk.record.volumes[""].header) is not None
        with pytest.raises(Fenced):
            register_guest(admin, disk.name, 1, [guest.address])


def test_a_registration_between_the_read_and_the_write_of_a_fence_is_included(admin, pool, disk):
    with connect_as(admin, disk.user(1)) as guest:

        def close_slowly(record):
            register_guest(admin, disk.name, 1, [guest.address])
            return fence.close_generation(record)

        assert update_record(admin, disk.name, close_slowly).revoked == (guest.address,)
    asyncio.run(disk.open(1))
    assert not read_record(admin, disk.name).open_generation, "nothing opens before the fence is complete"
    asyncio.run(take_over(pool, disk.name))
    assert guest.address in read_blocklist(admin), "the next primary finishes an interrupted fence"


def test_a_replaced_primary_can_write_neither_data_nor_the_record(pool, disk):
    async def run():
        async with disk.writer() as writer:
            with open_image(writer, disk.name) as image:
                image.write(0, b"rollback")
                await take_over(pool, disk.name)
                assert error_of(image.write, 0, b"late") in (errno.ESHUTDOWN, errno.EROFS)
        with pytest.raises(Fenced):
            await disk.close()

    asyncio.run(run())


def test_a_disk_is_deleted_although_its_last_primary_has_locked_a_deleted_volume(ceph, admin, pool, disk, monkeypatch):
    entry = disk.record.volumes[""]
    group = group_of(admin, disk.name, entry)
    group.create()
    group.add_image(entry)
    group.create_snapshot("saved")
    monkeypatch.setattr(disk_cleanup, "read_snapshots", mock.AsyncMock(return_value=[]))
    monkeypatch.setattr(disk_cleanup, "read_uses", mock.AsyncMock(return_value={}))

    async def run():
        await disk.update(lambda record: replace(record, volumes={}, retired=(entry,)))
        async with disk.writer() as writer:
            with open_image(writer, disk.name) as image:
                image.write(0, b"locked")
                successor = await take_over(pool, disk.name)
                wait_until_unwatched(admin, entry)
                await disk_cleanup.DiskCleanup(pool, Usage(), successor).remove_disk()

    asyncio.run(run())
    assert entry.name not in ceph.run("rbd", "ls", f"{ceph.pool}/{entry.namespace}")


@pytest.mark.parametrize(
    ("cookie", "owner", "is_still_held", "is_broken"),
    [
        (b"auto 1", "silent", True, True),
        (b"auto 1", "silent", False, False),
        (b"auto 1", "watcher", True, False),
        (b"auto 1", "self", True, False),
        (b"operator", "silent", True, False),
    ],
)
def test_only_an_abandoned_lock_is_broken_after_its_owner_is_blocklisted(cookie, owner, is_still_held, is_broken):
    client, lockers = mock.Mock(address="self"), [Locker(b"client.1", cookie, owner)]
    client.lockers.side_effect = [lockers, lockers if is_still_held else [], lockers]
    fence.break_abandoned_lock(client, mock.Mock(watchers=lambda: {"watcher"}))
    changes = [name for name, _, _ in client.method_calls if name != "lockers"]
    assert changes == (["command", "wait_for_latest_map", "break_lock"] if is_broken else [])


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_locked_image_is_deleted_once_its_writer_is_gone(ceph, admin, has_snapshot):
    entry = planned_image(admin.config.namespace, "upload")
    create_image(admin, entry.name, 1 << 20)
    with administrator(ceph) as writer, open_image(writer, entry.name) as image:
        image.write(0, b"first")
        assert error_of(delete_owned, admin, entry) == errno.EBUSY
        assert writer.address not in read_blocklist(admin)
        image.write(0, b"second")
        if has_snapshot:
            image.create_snapshot("base")
        fence.blocklist(admin, writer.address)  # This ends its watch, as its death would after 30 seconds.
        admin.wait_for_latest_map()
        wait_until_unwatched(admin, entry)
        delete_owned(admin, entry)
    assert entry.name not in ceph.run("rbd", "ls", f"{ceph.pool}/{entry.namespace}")


def test_a_client_that_has_missed_a_change_of_the_header_sees_it_after_a_refresh(ceph, admin, disk):
    entry, size = disk.record.volumes[""], (2 << 20).to_bytes(8, "little").decode()
    with administrator(ceph) as guest, open_image(guest, entry.name) as image:
        ceph.run("rados", "-p", ceph.pool, "-N", entry.namespace, "setomapval", entry.header, "size", stdin=size)
        assert image.size() == 1 << 20
        with open_image(admin, entry.name, read_only=True) as reader:
            reader.refresh_clients()
        wait_until(lambda: image.size() == 2 << 20, "the client has read the header")


def test_a_refresh_tolerates_a_frozen_client_but_not_a_frozen_ceph(ceph, admin, disk):
    entry = disk.record.volumes[""]
    watch = "rbd", "-c", ceph.config, "--keyring", ceph.keyring, "watch", f"{ceph.pool}/{entry.namespace}/{entry.name}"
    with (
        open_image(admin, entry.name, read_only=True) as image,
        subprocess.Popen(watch, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as client,
    ):
        try:
            wait_until(image.watchers, "the client watches the image")
            client.send_signal(signal.SIGSTOP)
            image.refresh_clients()
        finally:
            client.kill()
    with contextlib.closing(Ceph(admin.config, timeout_s=1)) as impatient:
        ceph.freeze()
        try:
            assert error_of(impatient.notify, entry.namespace, entry.header, 2) == errno.ETIMEDOUT
        finally:
            ceph.thaw()


def test_a_server_that_was_frozen_in_a_takeover_does_not_displace_its_successor(pool, disk):
    with pytest.raises(Fenced):
        asyncio.run(RbdDisk(pool, disk.name).take_over(functools.partial(take_over, pool, disk.name)))


def test_another_cluster_needs_a_takeover_which_works_once_and_not_for_its_copies(admin, monkeypatch):
    def owns(store_id, takeover=""):
        monkeypatch.setattr(admin, "config", replace(admin.config, takeover=takeover))
        try:
            check_owner(admin, store_id, claim=True)
        except ConfigError:
            return False
        return True

    assert [owns(1), owns(2), owns(3, "2:a")] == [True, False, False]
    assert [owns(2, "2:a"), owns(1)] == [True, False]
    assert [owns(1, "1:b"), owns(2, "2:a")] == [True, False]


def test_a_guest_reaches_only_its_own_images(admin, pool, disk):
    other = asyncio.run(create_disk(pool)).record.volumes[""]
    with connect_as(admin, disk.user(1)) as guest:
        for name in (other.header, f"{other.data_prefix}.0000000000000000", "rbd_directory", f"disk.{disk.name}"):
            assert error_of(guest.read, name) == errno.EPERM
        assert error_of(fence.blocklist, guest, guest.address) == errno.EACCES
        assert error_of(guest_users.read_key, guest, disk.user(1)) == errno.EACCES


def test_a_blocklist_entry_is_removed_only_a_day_after_its_process_has_exited(admin, tmp_path):
    alive, dead = "127.0.0.1:0/1", "127.0.0.1:0/2"
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        for address, pid in ((alive, os.getpid()), (dead, process.pid)):
            note_client(tmp_path, address, pid)
            fence.blocklist(admin, address)
    for now_s, expected in ((0, {alive, dead}), (AFTER_EXIT_S, {alive, dead}), (AFTER_EXIT_S + 1, {alive})):
        forget_dead_clients(admin, tmp_path, read_blocklist(admin), now_s)
        assert read_blocklist(admin).keys() & {alive, dead} == expected


@pytest.mark.parametrize(
    ("caps", "missing"),
    [("allow r, profile rbd", "cannot create Ceph users"), ("allow r, allow service auth rwx", "blocklist")],
)
def test_the_access_check_names_a_missing_permission_and_cleans_up(ceph, admin, caps, missing):
    user = secrets.token_hex(4)
    admin.command("auth get-or-create", entity=f"client.{user}", caps=["mon", caps, "osd", "profile rbd"])
    with pytest.raises((CephError, ConfigError), match=missing):
        check_access(replace(definition(ceph, "check"), user=user, key=guest_users.read_key(admin, user)), 1)
    assert "plasma.check" not in str(admin.command("auth ls"))
    assert not ceph.run("rbd", "ls", f"{ceph.pool}/plasma-check")


def test_a_fence_ends_the_grants_and_waits_for_the_last_one(admin, pool, disk, monkeypatch):
    async def scenario():
        server, instance = grants.Grants(admin, 0, lambda _: disk.name), Instance("vm", "uuid", 1)
        monkeypatch.setattr(grants, "PROMISE_S", 3600)
        assert not await grants.Grants(admin, 7, lambda _: disk.name).grant(instance), "it reads another store"
        assert await server.grant(instance)
        with mock.patch.object(grants.asyncio, "sleep", side_effect=InterruptedError), pytest.raises(InterruptedError):
            await fail_over(disk, 2)
        assert not await server.grant(instance)
        await disk.open(2)
        assert not disk.record.open_generation
        monkeypatch.setattr(grants, "PROMISE_S", 0)
        await (await take_over(pool, disk.name)).open(2)
        assert read_record(admin, disk.name).open_generation == 2

    asyncio.run(scenario())


def test_only_the_expiry_of_the_last_grant_removes_the_promise(admin, disk, monkeypatch):
    async def scenario():
        server, instance = grants.Grants(admin, 0, lambda _: disk.name), Instance("vm", "uuid", 1)
        monkeypatch.setattr(grants, "PROMISE_S", 0)
        assert await server.grant(instance)
        first = read_record(admin, disk.name)
        await asyncio.to_thread(wait_until, lambda: not read_record(admin, disk.name).promise)
        late_expiry = await grants.expiry_of(first.promise)
        assert await server.grant(instance)
        assert update_record(admin, disk.name, late_expiry).promise > first.promise

    asyncio.run(scenario())
