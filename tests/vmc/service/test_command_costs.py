"""How often a command receives the record of a VM that it has nothing to do with."""

import asyncio
import threading

import msgspec
import pytest

from plasmacloud.cli.common.cloud import api_mirror, interface, store_session
from plasmacloud.cli.common.cloud.operations import base
from plasmacloud.client import Client, Mirror
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.service.vms import read_inventory
from plasmacloud.vmc.service.vms.live_inventory import share_mirror
from support.cli import Cli
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time

BYSTANDER = VmSpec(name="bystander", uuid="ffffffff-0000-4000-8000-000000000000", image="ticker", running=False)
KEY = VMS + BYSTANDER.name


@pytest.fixture
def transfers(plane, monkeypatch):
    """Collect a mark for each transfer of the bystander's spec to a command, from the store or from the API."""
    plane.do(lambda plane: plane.client.put(KEY, msgspec.json.encode(BYSTANDER)))
    marks, thread, read, with_changes = [], threading.get_ident(), Client._read, base.with_changes

    async def counted_read(*arguments, **options):
        body = await read(*arguments, **options)
        marks.extend(["store"] * body.count(KEY.encode()) if threading.get_ident() == thread else [])
        return body

    def counted_changes(view, state):
        marks.extend("api" for record in state.records if record.key == KEY)
        return with_changes(view, state)

    monkeypatch.setattr(Client, "_read", counted_read)
    monkeypatch.setattr(store_session, "_LONGEST_PAUSE_S", 3600.0)
    for module in (base, api_mirror, interface):
        monkeypatch.setattr(module, "with_changes", counted_changes)
    return marks


def run_bulk_commands(plasma, count, tmp_path, transfers, source):
    names, counts = [f"v{count}-{number}" for number in range(count)], {}
    (file := tmp_path / "vms.toml").write_text("".join(f'[vm.{name}]\nimage = "ticker"\n' for name in names))
    for verb, *arguments in (
        ("apply", file),
        ("set", *names, "--priority", "1"),
        ("stop", *names, "--force"),
        ("show", names[0]),
        ("delete", *names, "--purge"),
    ):
        transfers.clear()
        plasma.ok("vm", verb, *arguments)
        counts[verb] = transfers.count(source)
    return counts


def test_root_loads_the_cluster_once_for_any_number_of_vms(plasma, transfers, tmp_path):
    for count in (2, 5):
        assert set(run_bulk_commands(plasma, count, tmp_path, transfers, "store").values()) == {1}


def test_the_api_sends_other_vms_only_to_select_vms_and_to_warn_of_risks(api, transfers, tmp_path):
    plasma = Cli(env={"PLASMA_API": api.url, "PLASMA_TIMEOUT": "60s", "PLASMA_ENDPOINTS": None})
    for count in (2, 5):
        counts = run_bulk_commands(plasma, count, tmp_path, transfers, "api")
        assert counts == {"apply": 2, "set": 0, "stop": 1, "show": 0, "delete": 0}


def test_vm_show_names_the_other_vms_on_its_network(plane, plasma):
    for name in ("web1", "web2"):
        plasma.ok("vm", "create", "ticker", name, "--stopped", "--network", "lan")
    assert ", with web2\n" in plasma.ok("vm", "show", "web1")


def test_a_command_connects_again_after_a_pause(plasma, transfers, monkeypatch):
    monkeypatch.setattr(store_session, "_LONGEST_PAUSE_S", -1.0)
    plasma.ok("vm", "create", "ticker", "web1", "--stopped")
    transfers.clear()
    assert plasma.ok("vm", "delete", "web1", "--purge").startswith("web1 is deleted")
    assert transfers.count("store") == 2


@in_virtual_time
async def test_a_command_does_not_wait_for_a_mirror_that_has_to_poll(monkeypatch):
    client, loop = VirtualClient(), asyncio.get_running_loop()
    async with share_mirror(client, needs_watch=True):
        await read_inventory(client)
        client.stall_watches()
        monkeypatch.setattr(Mirror, "is_polling", True)
        client.write(KEY, BYSTANDER)
        began_s = loop.time()
        assert (list((await read_inventory(client)).vms), loop.time()) == ([BYSTANDER.name], began_s)
