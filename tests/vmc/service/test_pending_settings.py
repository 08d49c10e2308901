"""A change that a running guest does not have yet is pending, whichever setting it concerns."""

import msgspec
import pytest
from msgspec.structs import replace

from plasmacloud.vmc.model.board import Board, Size
from plasmacloud.vmc.model.configuration import configure
from plasmacloud.vmc.model.devices import Devices, Disk, GuestStatus, Nic, Plugged
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import CloudInit, Owner, Phase, Report, RunState, VmSpec, Volume
from plasmacloud.vmc.model.running_settings import boot_settings, running_spec
from plasmacloud.vmc.model.settings import SETTINGS, Configuration
from plasmacloud.vmc.service.pending_settings import needs_restart, pending_settings
from plasmacloud.vmc.service.vm_devices import list_disks, list_nics
from plasmacloud.vmc.service.vm_state import reason_of
from plasmacloud.vmc.service.vms.logins import LoginEdit, with_seed

UUID = "01234567-89ab-4def-8123-456789abcdef"
SPEC = VmSpec(name="web", uuid=UUID, image="ticker", hardware=NEWEST, segment="front", cloud_init="1", cpu_model="a")
CHANGES = {
    "cpus": 2,
    "memory_mib": 128,
    "screen": True,
    "hardware": NEWEST - 1,
    "cpu_model": "host",
    "cloud_init": "2",
    "ip": ("10.0.0.2/24",),
    "gateway": ("10.0.0.1",),
    "dns": ("10.0.0.1",),
    "dns_search": ("example.org",),
    "disk_bus": "sata",
    "boot": ("cdrom",),
    "mac": "52:54:00:12:34:56",
    "vlan": 5,
    "nic_model": "e1000",
    "nic_names": ("ens18",),
    "firmware": "uefi",
    "tpm": True,
    "watchdog": True,
    "guest_type": "windows",
    "smbios_uuid": UUID,
    "max_cpus": 4,
    "max_memory_mib": 1024,
    "host_devices": ("l4",),
}


def booted(spec: VmSpec = SPEC, *, guest: GuestStatus | None = None, **plugged: object) -> Vm:
    owner = Owner(
        uuid=UUID,
        generation=1,
        phase=Phase.RUNNING,
        host="h1",
        **{name: getattr(spec, name) for name in ("cpus", "memory_mib", "network", "segment", "screen", "cpu_model")},
    )
    report = Report(
        uuid=UUID,
        generation=1,
        host="h1",
        state=RunState.RUNNING,
        hardware=spec.hardware,
        guest=guest or GuestStatus(),
        plugged=Plugged(**{"devices": spec.devices, "booted_with": boot_settings(spec)} | plugged),
    )
    assert msgspec.json.decode(msgspec.json.encode(report), type=Report) == report, "the host would report for ever"
    return Vm(name="web", spec=spec, owner=owner, report=report)


def changed(name: str) -> VmSpec:
    if name == "network":
        return replace(SPEC, segment="back")
    if name in Devices.__struct_fields__:
        return replace(SPEC, devices=replace(SPEC.devices, **{name: CHANGES[name]}))
    return replace(SPEC, **{name: CHANGES[name]})


@pytest.mark.parametrize("name", [name for name, it in SETTINGS.items() if it.about.restart and name != "guest_user"])
def test_every_setting_that_needs_a_restart_is_pending_until_the_next_start(name: str) -> None:
    vm = replace(booted(), spec=changed(name))
    (pending,) = pending_settings(vm)
    assert pending.setting == name
    assert pending.running != pending.wanted
    assert running_spec(vm) == SPEC
    assert pending_settings(booted(changed(name))) == []
    assert pending_settings(replace(vm, report=None, owner=replace(vm.owner, phase=Phase.STOPPED))) == []


def test_a_guest_that_an_older_host_has_started_has_the_settings_of_its_owner_record() -> None:
    vm = replace(booted(booted_with={}), spec=replace(SPEC, memory_mib=1024, cpus=2, segment="back"))
    assert list(map(str, pending_settings(vm))) == ["cpus: 1 → 2", "memory: 64MiB → 1GiB", "network: front → back"]
    assert needs_restart(vm) == ["size", "network"]


def test_changes_that_a_running_guest_gets_are_not_pending() -> None:
    spec = configure(SPEC, Configuration(tags=("prod",), disk_iops=100, disconnected_nics=("nic0",)))
    vm = replace(booted(board=Board(boot=SPEC.size, limit=Size(4, 64))), spec=replace(spec, cpus=2))
    assert needs_restart(vm) == []
    assert needs_restart(replace(vm, owner=replace(vm.owner, denied_size=Size(2, 64)))) == ["size"]


def test_a_fallback_from_a_preferred_cpu_model_is_not_pending() -> None:
    assert needs_restart(replace(booted(), spec=replace(SPEC, cpu_model="b", default_cpu_model="b"))) == []


def test_a_new_password_is_pending_only_without_a_guest_agent_but_a_new_user_always() -> None:
    old = CloudInit(user_data="")
    password = with_seed(SPEC, old, replace(old, password_hash="x"), LoginEdit(), print)
    both = with_seed(SPEC, old, replace(old, password_hash="x", user="ann"), LoginEdit(), print)
    with_agent = booted(guest=GuestStatus(agent=True))
    assert needs_restart(replace(booted(), spec=password)) == ["cloud-init"]
    assert needs_restart(replace(with_agent, spec=password)) == []
    assert needs_restart(replace(with_agent, spec=both)) == ["cloud-init"]


def test_devices_are_detaching_while_the_guest_has_them() -> None:
    devices = Devices(disks=(Disk(volume="data", slot=1),), nics=(Nic(slot=1, network="user"),))
    spec = replace(SPEC, devices=devices, volumes=(Volume(name="data"),))
    vm = replace(booted(spec), spec=replace(spec, devices=Devices(), segment="back"))
    assert [it.state for it in list_disks(vm, None)] == ["attached", "detaching"]
    assert [(it.network, it.state) for it in list_nics(vm)] == [
        ("front", "detaching"),
        ("back", "attaching"),
        ("user", "detaching"),
    ]


def test_a_clean_shutdown_does_not_read_as_a_power_cut() -> None:
    owner = Owner(uuid=UUID, generation=1, phase=Phase.STOPPED, reason="powered off")
    vm = Vm(name="web", spec=replace(SPEC, running=False), owner=owner)
    assert reason_of(vm, Inventory(hosts={}, pools={}, vms={})) == "shut down"
