"""VM requests with lost responses and concurrent changes. `test_vm_commands` covers the command line."""

from collections.abc import Iterator
from typing import cast

import msgspec
import pytest
from unreliable_client import UnreliableClient, spec_of, with_client

from plasmacloud.client import Client, OutcomeUnknown
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import Owner, Phase, encode_record
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.service import vms
from support.store import Store


@pytest.fixture(autouse=True)
def empty(vm_store: Store) -> Iterator[None]:
    yield

    async def clean(client: Client) -> None:
        await client.delete(records.PREFIX, prefix=True)

    with_client(vm_store, clean)


@pytest.mark.parametrize("lost_answers", [0, 1])
def test_each_request_succeeds_although_a_response_is_lost(vm_store: Store, lost_answers: int) -> None:
    async def work(client: Client) -> None:
        def unlucky() -> Client:
            return cast(Client, UnreliableClient(client, lost_answers=lost_answers))

        launched = await vms.launch(unlucky(), "ticker", "web")
        assert await spec_of(client, "web") == launched
        assert not (await vms.stop(unlucky(), "web", force=True)).running
        started = await vms.start(unlucky(), "web")
        assert (started.running, started.force, started.starts) == (True, False, 1)
        assert (await vms.delete(unlucky(), "web")).deleted
        assert not (await vms.read_inventory(client)).vms

    with_client(vm_store, work)


def test_an_unknown_outcome_is_reported(vm_store: Store) -> None:
    async def work(client: Client) -> None:
        with pytest.raises(OutcomeUnknown):
            await vms.launch(cast(Client, UnreliableClient(client, lost_answers=9)), "ticker", "web")

    with_client(vm_store, work)


def test_a_refused_retry_does_not_hide_an_unknown_outcome(vm_store: Store) -> None:
    async def work(client: Client) -> None:
        def unlucky() -> Client:
            return cast(Client, UnreliableClient(client, lost_answers=1, then_away=True))

        with pytest.raises(OutcomeUnknown):
            await vms.launch(unlucky(), "ticker", "web")
        with pytest.raises(OutcomeUnknown):
            await vms.stop(unlucky(), "web")

    with_client(vm_store, work)


def test_concurrent_updates_are_both_kept(vm_store: Store) -> None:
    async def work(client: Client) -> None:
        spec = await vms.launch(client, "ticker", "web")
        unlucky = UnreliableClient(client)
        larger = msgspec.structs.replace(spec, memory_mib=512)
        unlucky.before_write = lambda: client.put(records.VMS + "web", encode_record(larger))
        await vms.stop(cast(Client, unlucky), "web")
        now = await spec_of(client, "web")
        assert (now.memory_mib, now.running) == (512, False)

    with_client(vm_store, work)


def test_a_vm_that_is_started_while_it_is_being_deleted_is_not_deleted(vm_store: Store) -> None:
    async def work(client: Client) -> None:
        spec = await vms.launch(client, "ticker", "web", running=False)
        runs = Owner(uuid=spec.uuid, generation=1, phase=Phase.RUNNING, host="h1", incarnation="1")

        async def somebody_starts_it() -> None:
            await vms.start(client, "web")
            await client.put(records.OWNERS + "web", encode_record(runs))

        unlucky = UnreliableClient(client)
        unlucky.before_write = somebody_starts_it
        with pytest.raises(vms.VmRuns):
            await vms.delete(cast(Client, unlucky), "web")
        assert not (await spec_of(client, "web")).deleted

    with_client(vm_store, work)


@pytest.mark.parametrize("phase", [Phase.STARTING, Phase.RUNNING, Phase.MIGRATING, Phase.FENCING, Phase.STOPPING])
def test_the_disk_of_a_vm_that_runs_is_deleted_only_by_force_also_while_it_moves(vm_store: Store, phase: Phase) -> None:
    async def work(client: Client) -> None:
        spec = await vms.launch(client, "ticker", "web")
        owner = Owner(uuid=spec.uuid, generation=2, phase=phase, host="h1", incarnation="1")
        await client.put(records.OWNERS + "web", encode_record(owner))
        with pytest.raises(vms.VmRuns, match=phase.value):
            await vms.delete(client, "web")
        assert (await vms.delete(client, "web", force=True)).deleted

    with_client(vm_store, work)


def test_a_name_is_free_again_when_all_records_of_the_old_vm_are_gone(vm_store: Store) -> None:
    async def work(client: Client) -> None:
        spec = await vms.launch(client, "ticker", "web")
        await client.put(
            records.OWNERS + "web", encode_record(Owner(uuid=spec.uuid, generation=1, phase=Phase.STOPPED))
        )
        await vms.delete(client, "web", purge=True)
        with pytest.raises(vms.NameTaken, match="still being deleted"):
            await vms.launch(client, "ticker", "web")
        with pytest.raises(vms.NoSuchVm, match="is being deleted"):
            await vms.start(client, "web")
        await client.delete(records.VMS + "web")
        with pytest.raises(vms.NameTaken, match="still being deleted"):
            await vms.launch(client, "ticker", "web")
        await client.delete(records.OWNERS + "web")
        await vms.launch(client, "ticker", "web")

    with_client(vm_store, work)


@pytest.mark.parametrize("name", ["", "-a", "a-", "A", "a b", "a/b", "a.b", "ü", "a" * 41, "a\n"])
def test_unsafe_names_are_refused(name: str) -> None:
    with pytest.raises(vms.BadName):
        vms.check_name(name)


@pytest.mark.parametrize("name", ["a", "7", "web-1", "a" * 40])
def test_valid_names_are_accepted(name: str) -> None:
    assert vms.check_name(name) == name


def test_a_new_vm_gets_the_newest_hardware_that_all_live_hosts_support_and_keeps_it(vm_store: Store) -> None:
    async def work(client: Client) -> None:
        for name, version in (("old", 1), ("new", 2)):
            host = records.HostRecord(
                name=name,
                incarnation="i",
                boot_id="b",
                accelerator="tcg",
                qemu="7.2",
                cpus=2,
                memory_mib=4096,
                hardware=version,
            )
            await client.put(records.HOSTS + name, encode_record(host))
            await client.put(records.ALIVE + name, encode_record(records.HostLease(incarnation="i")))
        assert (await vms.launch(client, "ticker", "during-upgrade")).hardware == 1
        await client.delete(records.ALIVE + "old")
        assert (await vms.launch(client, "ticker", "afterwards")).hardware == 2
        assert (await vms.change(client, "afterwards", cpus=2)).hardware == 2
        assert (await vms.change(client, "during-upgrade", cpus=2)).hardware == 1
        assert (await vms.change(client, "during-upgrade", hardware=2)).hardware == 2
        with pytest.raises(vms.VmError, match="there is no hardware version 99"):
            await vms.launch(client, "ticker", "future", hardware=99)

    with_client(vm_store, work)


def test_a_launch_heeds_what_the_pool_knows_about_the_image(vm_store: Store) -> None:
    async def work(client: Client) -> None:
        pool = PoolRecord(
            name="default",
            address="a:1",
            min_memory_mib={"linux": 128},
            default_memory_mib={"debian": 1024},
            unbootable={"uefi": "needs UEFI; use another"},
        )
        await client.put(records.POOLS + "default", encode_record(pool))
        with pytest.raises(vms.UnbootableImage, match="needs UEFI") as raised:
            await vms.launch(client, "uefi", "a")
        assert raised.value.hint == "use another"
        with pytest.raises(vms.VmError, match="does not boot with 64MiB"):
            await vms.launch(client, "linux", "a", memory_mib=64)
        assert (await vms.launch(client, "linux", "a")).memory_mib == 128
        assert (await vms.launch(client, "ticker", "b")).memory_mib == 64
        assert (await vms.launch(client, "debian", "c")).memory_mib == 1024
        assert (await vms.launch(client, "debian", "d", memory_mib=256)).memory_mib == 256

    with_client(vm_store, work)
