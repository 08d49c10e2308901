"""What commands report while a guest has released a disk that QEMU has not closed yet."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace

from plasmacloud.base import control_groups
from plasmacloud.vmc.host.agent import hot_plug
from plasmacloud.vmc.host.agent.plugged_devices import PluggedDevices, stem_of
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.guest_groups import GuestGroups
from plasmacloud.vmc.host.passthrough.assignment import HostDevices
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.host.qemu import nbd_connection
from plasmacloud.vmc.host.qemu.device_options import disk_drive
from plasmacloud.vmc.host.qemu.monitor import CommandRefused
from plasmacloud.vmc.model.devices import Devices, Disk, Nic, Plugged
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import Owner, Phase, Report, RunState, VmSpec, Volume
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.service.convergence import NotConverging, has_devices
from plasmacloud.vmc.service.vm_devices import list_disks
from plasmacloud.vmc.storage.shared.ceph.close_guard import ImageBusy
from support.virtual_time import in_virtual_time

UUID = "01234567-89ab-4def-8123-456789abcdef"
DISK = Disk(volume="data", slot=1)
DRIVE = disk_drive(DISK)
DETACHED = VmSpec(
    name="web", uuid=UUID, image="ticker", hardware=NEWEST, volumes=(Volume(name="data", size_bytes=512),)
)
ATTACHED = replace(DETACHED, devices=Devices(disks=(DISK,)))
OWNER = Owner(uuid=UUID, generation=1, phase=Phase.RUNNING, host="h1")
EXPORT = Export(uuid=UUID, generation=1, name="web.g1", address="127.0.0.1:1", volumes={"": 512, "data": 512})
GUEST = GuestView(vm="web", uuid=UUID, generation=1, state=GuestState.RUNNING, pid=1, started_ns=1)


class Qemu:
    """A monitor whose guest releases a device at once, and a connector that cannot close a disk while it is busy."""

    def __init__(self):
        self.devices, self.nodes, self.is_busy = set(), set(), False
        self.links = {}

    async def execute(self, command, arguments=None):
        match command:
            case "qom-list":
                return [{"name": name} for name in self.devices]
            case "qom-get" if arguments["path"].split("/")[3] not in self.devices:
                raise CommandRefused("QEMU refused qom-get: Device not found")
            case "query-named-block-nodes":
                return [{"node-name": name, "image": {"virtual-size": 512}} for name in self.nodes]
            case "blockdev-add" | "blockdev-del":
                self.nodes ^= {arguments["node-name"]}
            case "set_link":
                self.links[arguments["name"]] = arguments["up"]
            case "device_add" | "device_del":
                self.devices ^= {arguments["id"]}
        return []

    def node(self, drive):
        return nbd_connection.nbd_node(EXPORT, drive)

    async def add(self, node):
        self.nodes.add(node["node-name"])

    async def close(self, drive):
        if self.is_busy:
            raise ImageBusy("waiting for Ceph")
        await nbd_connection.close_drive(self, drive)


@pytest.fixture
def qemu(monkeypatch):
    qemu = Qemu()
    monkeypatch.setattr(hot_plug, "connect", lambda _: contextlib.nullcontext(qemu))
    monkeypatch.setattr(hot_plug, "running_hardware", lambda _: NEWEST)
    return qemu


async def reconcile(directory, qemu, spec, boots_with=None, **situation):
    """Let a newly started agent make a few passes. Return the VM's records."""
    data_dir = DataDir(directory)
    data_dir.worker = SimpleNamespace(call=lambda work: work())
    plugged, connectors = PluggedDevices(data_dir, int), SimpleNamespace(open=mock.AsyncMock(return_value=qemu))
    agent = hot_plug.HotPlug(directory, str, connectors, plugged, HostDevices(), GuestGroups("tcg"))
    if boots_with:
        plugged.record(stem_of(GUEST), boots_with)
    for _ in range(4):
        agent.check_again("web")
        assert agent.is_due(GUEST, spec, OWNER, EXPORT, **situation)
        await agent.apply(GUEST, EXPORT)
    report = Report(
        uuid=UUID, generation=1, host="h1", state=RunState.RUNNING, hardware=NEWEST, plugged=plugged.of(GUEST)
    )
    return Vm(name="web", spec=spec, owner=OWNER, export=EXPORT, report=report)


def outcome(vm):
    return has_devices(vm, vm.spec), list_disks(vm, None)[1].state


@pytest.mark.parametrize(("spec", "state"), [(ATTACHED, "attach"), (DETACHED, "detach")], ids=["attach", "detach"])
@in_virtual_time
async def test_no_command_succeeds_until_a_released_disk_is_closed(tmp_path, qemu, spec, state):
    assert outcome(await reconcile(tmp_path, qemu, ATTACHED)) == (True, "attached")
    qemu.is_busy = True
    vm = await reconcile(tmp_path, qemu, DETACHED)
    assert not qemu.devices
    assert outcome(replace(vm, spec=spec)) == (False, f"{state}ing"), "before the agent has seen the request"
    assert outcome(await reconcile(tmp_path, qemu, spec)) == (False, f"{state}ing")
    qemu.is_busy = False
    assert outcome(await reconcile(tmp_path, qemu, spec)) == (True, f"{state}ed")
    assert bool(qemu.devices) == bool(qemu.nodes) == (spec is ATTACHED)


def test_a_limit_that_the_host_cannot_apply_is_reported_as_not_in_effect(tmp_path, qemu, monkeypatch):
    monkeypatch.setattr(control_groups, "MOUNT", tmp_path / "missing")
    spec = replace(DETACHED, devices=Devices(cpu_limit=0.5, net_limit_mbit=10))
    qemu.devices.add("nic0")  # It is on the network user until the guest restarts.
    vm = asyncio.run(reconcile(tmp_path, qemu, spec, Plugged(devices=spec.devices)))
    assert vm.running_devices == Devices()
    with pytest.raises(NotConverging, match=r"network limit is not in effect.*CPU limit is not in effect"):
        has_devices(vm, spec)
    lifted = asyncio.run(reconcile(tmp_path, qemu, DETACHED))
    assert lifted.report.plugged.problem == ""


@in_virtual_time
async def test_a_failover_leaves_out_a_disk_that_the_guest_has_just_released(tmp_path, qemu):
    await reconcile(tmp_path, qemu, ATTACHED)
    qemu.devices.clear()
    nodes, moved = set(qemu.nodes), replace(EXPORT, address="127.0.0.1:2")
    await nbd_connection.attach(qemu, DRIVE, nbd_connection.NbdConnector(qemu, moved, "", ""))
    assert qemu.nodes == nodes


@pytest.mark.parametrize("silenced", [True, False], ids=["booted after the restore", "running before it"])
@in_virtual_time
async def test_a_guest_that_boots_in_a_silent_cluster_reaches_only_built_in_networks(tmp_path, qemu, silenced):
    nics = tuple(Nic(slot=slot, network=it) for slot, it in enumerate(("lan", "bridge:br0", "user"), 1))
    spec = replace(DETACHED, network="user", devices=Devices(nics=nics, disconnected_nics=("nic3",)))
    qemu.devices = {"nic0", "nic1", "nic2", "nic3"}
    await reconcile(tmp_path, qemu, spec, Plugged(devices=spec.devices, silenced=silenced), is_silent=True)
    assert [name for name, up in qemu.links.items() if not up] == ["nic0", "nic2"] * silenced + ["nic3"]
    vm = await reconcile(tmp_path, qemu, spec, is_silent=False)
    assert ([name for name, up in qemu.links.items() if not up], vm.report.plugged.silenced) == (["nic3"], False)
