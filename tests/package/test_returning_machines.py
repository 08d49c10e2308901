"""A machine that returns after a repair, or that replaces a lost one. `./dev package test` does both for real."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from plasmacloud.backup.mounts import claim_folder
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.files.identity import WrongDirectoryError
from plasmacloud.cli.cluster.leave import _forget_roles, _remove_lost
from plasmacloud.cli.host import undrain
from plasmacloud.client import Client
from plasmacloud.cluster.records import MACHINES, MachineRecord
from plasmacloud.control.directory_identity import claim_in_store
from plasmacloud.vmc.model.known_servers import KnownServer
from plasmacloud.vmc.model.records import COPIES, SERVERS
from plasmacloud.vmc.model.storage_records import DIRECTORIES, Copies, DiskServer
from support.memory_store import VirtualClient
from support.store import ChainFire
from support.virtual_time import in_virtual_time


def test_a_new_machine_with_a_departed_machines_name_may_have_empty_directories(tmp_path: Path) -> None:
    async def start(client: Client, machine: str) -> None:
        await claim_in_store(client, DIRECTORIES, machine, tmp_path / machine / "pool", what="pool directory")
        await claim_folder(client, machine, tmp_path / machine / "backup")

    async def main(store: ChainFire) -> None:
        async with Client(store.endpoints) as client:
            for machine in ("n1", "n10"):
                await start(client, machine)
                (tmp_path / machine).rename(tmp_path / f"lost-{machine}")
            await _forget_roles(client, "n1")
            await start(client, "n1")
            with pytest.raises(WrongDirectoryError):
                await start(client, "n10")

    store = ChainFire(tmp_path / "store")
    try:
        store.start()
        asyncio.run(main(store))
    finally:
        store.stop()


@pytest.mark.parametrize(
    ("replicas", "needs_consent"),
    [
        ({"server": "lost", "replica": "live"}, True),
        ({"server": "lost", "replica": "off", "in_sync": True}, True),
        ({"server": "live", "diverged": {"lost": ()}}, True),
        ({"server": "lost", "replica": "live", "in_sync": True}, False),
        ({"server": "off", "replica": "lost"}, False),
    ],
)
@in_virtual_time
async def test_a_lost_machine_with_the_only_current_copy_is_removed_only_with_consent(
    monkeypatch, replicas, needs_consent
) -> None:
    monkeypatch.setattr("plasmacloud.cluster.leave.leave_store", AsyncMock(return_value=False))
    client = VirtualClient({MACHINES + "n1": MachineRecord(name="n1", address="10.0.0.1", key="", roles=("pool",))})
    for name, host in {"lost": "n1", "off": "n10", "live": "n2"}.items():
        known = KnownServer(DiskServer(name=name, pool="default", address=f"{host}:1", host=host))
        client.write(known.key, known)
    client.write(SERVERS + "default/live", known.server)
    client.write(COPIES + "web-u", Copies(vm="web", uuid="u", pool="default", epoch=1, **replicas))
    if needs_consent:
        before = client.keys("/")
        with pytest.raises(PlasmaError, match="was not removed: web-u"):
            await _remove_lost(client, "n1", accept_data_loss=False)
        assert client.keys("/") == before
    await _remove_lost(client, "n1", accept_data_loss=needs_consent)
    assert not client.keys(MACHINES)


def test_vms_are_brought_back_only_to_a_host_that_has_started(monkeypatch: pytest.MonkeyPatch) -> None:
    async def inventory() -> SimpleNamespace:
        return SimpleNamespace(hosts={"n1": SimpleNamespace(ready=answers.pop(0))})

    async def no_wait(_seconds: float) -> None:
        pass

    monkeypatch.setattr(asyncio, "sleep", no_wait)
    answers = [False, False, True]
    asyncio.run(undrain._wait_until_ready(SimpleNamespace(inventory=inventory), "n1"))
    assert not answers
    answers = [False] * 1000
    with pytest.raises(PlasmaError, match="n1 is not running, so it stays drained"):
        asyncio.run(undrain._wait_until_ready(SimpleNamespace(inventory=inventory), "n1"))
