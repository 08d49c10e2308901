"""Hardware version 4 and the Windows guest type: the command line, and a real guest that uses it."""

import itertools
from pathlib import Path

import pytest
from host_rig import World
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.host.agent import bridge_nics
from plasmacloud.vmc.host.qemu.command_line import Program, UnusableSpecError, qemu_command
from plasmacloud.vmc.host.qemu.nic_options import TapMode, tap_mode
from plasmacloud.vmc.host.qemu.platform_options import generation_id, processor_option
from plasmacloud.vmc.model.devices import DISK_SLOTS, NIC_SLOTS, Devices, Disk, Nic, TapFeatures, for_clone, hot_plugged
from plasmacloud.vmc.model.hardware_changes import keep_nic_address
from plasmacloud.vmc.model.records import EXPORTS, VMS, Phase, RunState, VmSpec, encode_record
from plasmacloud.vmc.model.storage_records import Export
from support.wait import wait_until

UUID = "0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5"
OTHER_UUID = "7b10d7af-0000-4c66-b2c3-3996152ec465"
SPEC = VmSpec(name="web", uuid=UUID, image="ticker", hardware=4, network="user")
EXPORT = Export(uuid=UUID, generation=1, name="web.g1", address="127.0.0.1:10809")
WINDOWS = Devices(guest_type="windows")
OVN = "ovn:lan:10.0.0.5/24"


def addresses(spec: VmSpec) -> dict[str, tuple[str, str]]:
    """Return the bus and slot of each PCI device. A device without a fixed slot raises `KeyError`."""
    slots = {}
    for option, value in itertools.pairwise(qemu_command(Program(path=Path("qemu")), spec, EXPORT)):
        if option == "-device" and not value.startswith(("ide-", "scsi-", "usb-", "virtserialport", "vmgenid")):
            properties = dict(word.split("=") for word in value.split(",")[1:])
            slots[properties["id"]] = properties.get("bus", "root"), properties["addr"]
    return slots


@pytest.mark.parametrize("nic_address", [1, 2, 3])
def test_no_device_moves_or_collides_when_settings_change(nic_address: int) -> None:
    disks = tuple(Disk(volume=f"{bus}{slot}", bus=bus, slot=slot) for bus in DISK_SLOTS for slot in DISK_SLOTS[bus])
    full = replace(WINDOWS, disks=disks, nics=tuple(Nic(slot=it, network="user") for it in NIC_SLOTS), watchdog=True)
    first_seen = {}
    for base, bus, seed, screen in itertools.product((Devices(), full), DISK_SLOTS, ("", "digest"), (False, True)):
        devices = replace(base, disk_bus=bus, nic_address=nic_address)
        slots = addresses(replace(SPEC, devices=devices, cloud_init=seed, screen=screen))
        assert len(set(slots.values())) == len(slots)
        assert all(first_seen.setdefault(name, slot) == slot for name, slot in slots.items())
    assert max(int(slot, 16) for _, slot in first_seen.values()) < 32


@pytest.mark.parametrize(("bus", "seed", "slot"), [("sata", "", 1), ("virtio", "", 2), ("virtio", "digest", 3)])
def test_an_upgrade_keeps_the_slot_of_the_nic_even_if_the_bus_changes_too(bus: str, seed: str, slot: int) -> None:
    old = replace(SPEC, hardware=3, cloud_init=seed, devices=Devices(disk_bus=bus))
    upgraded = keep_nic_address(old, replace(old, hardware=4, devices=Devices()))
    assert addresses(upgraded)["nic0"] == ("root", hex(slot))
    assert keep_nic_address(upgraded, upgraded) == upgraded
    assert keep_nic_address(upgraded, replace(upgraded, hardware=1)).devices == Devices()


def test_the_generation_id_changes_only_with_a_clone_a_restore_or_a_rollback() -> None:
    changes = ({}, {"uuid": OTHER_UUID}, {"created_ns": 1}, {"last_rollback": "1:a"}, {"last_rollback": "2:a"})
    assert len({generation_id(replace(SPEC, **change)) for change in changes}) == len(changes)
    assert generation_id(replace(SPEC, name="db", starts=2, migrations=1, rollback="1:a")) == generation_id(SPEC)


def test_paravirtual_cpu_features_need_kvm_and_version_4() -> None:
    windows = replace(SPEC, devices=WINDOWS, cpu_model="EPYC-v2,+ssbd")
    assert processor_option(windows, "tcg") == "EPYC-v2,+ssbd,enforce"
    assert {"hv-relaxed=on", "hv-time=on", "hv-stimer=on"} < set(processor_option(windows, "kvm").split(","))
    assert processor_option(SPEC, "kvm") == "host,kvm-pv-unhalt=on"
    assert processor_option(replace(SPEC, hardware=3), "kvm") == "host"


@pytest.mark.parametrize(
    ("network", "model", "hardware", "kernel_datapath", "expected"),
    [
        ("bridge:br0", "virtio", 4, False, TapMode(queues=8, vhost=True)),
        ("bridge:br0", "virtio", 3, False, TapMode()),
        ("bridge:br0", "e1000", 4, False, TapMode()),
        ("lan", "virtio", 4, True, TapMode()),
        (OVN, "virtio", 4, True, TapMode(queues=8, vhost=True)),
        (OVN, "virtio", 4, False, TapMode(offloads=False)),
    ],
)
def test_only_virtio_nics_on_kernel_switches_are_accelerated(network, model, hardware, kernel_datapath, expected):
    features = TapFeatures(vhost=True, ovn_offloads=kernel_datapath)
    assert tap_mode(Nic(slot=0, network=network, model=model), hardware, 64, features) == expected


def test_a_migration_target_adds_no_feature_and_refuses_to_drop_offloads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bridge_nics, "_has_vhost", lambda: True)
    monkeypatch.setattr(bridge_nics, "has_kernel_datapath", lambda: False)
    assert bridge_nics.migrated_tap_features(TapFeatures()) == TapFeatures()
    with pytest.raises(ConfigError, match="kernel datapath"):
        bridge_nics.migrated_tap_features(TapFeatures(ovn_offloads=True))


def test_a_guest_that_still_runs_with_version_3_gets_no_scsi_disk_and_no_driver_cd() -> None:
    wanted = replace(WINDOWS, disks=(Disk(volume="data", bus="scsi", slot=1),), driver_cdrom="cd-1")
    assert hot_plugged(Devices(), wanted, wanted.drive_volumes, 3) == Devices()
    assert hot_plugged(WINDOWS, wanted, wanted.drive_volumes, 4) == wanted


def test_an_smbios_uuid_is_validated_and_not_cloned() -> None:
    assert for_clone(Devices(smbios_uuid=OTHER_UUID)) == Devices()
    with pytest.raises(UnusableSpecError, match="not a valid UUID"):
        addresses(replace(SPEC, devices=Devices(smbios_uuid=f"{UUID},x")))


def disk_limits(world: World) -> list[tuple[int, int]]:
    media = [block["inserted"] for block in world.ask_qemu("query-block") if "inserted" in block]
    return [(medium["iops"], medium["bps"]) for medium in media]


def test_disk_limits_change_while_the_guest_runs_and_survive_a_reconnection(world: World) -> None:
    def limit(iops: int, mibps: int) -> None:
        spec = replace(world.read(VMS + world.vm, VmSpec), devices=Devices(disk_iops=iops, disk_mibps=mibps))
        world.client.put(VMS + world.vm, encode_record(spec))
        wait_until(lambda: disk_limits(world) == [(iops, mibps << 20)], "QEMU has the limits")

    def connections() -> set[str]:
        return {node["node-name"] for node in world.ask_qemu("query-named-block-nodes") if node["drv"] == "nbd"}

    world.launch(hardware=4)
    world.wait_until(RunState.RUNNING)
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()
    limit(10, 3)
    before, export = connections(), world.read(EXPORTS + world.vm, Export)
    world.client.put(EXPORTS + world.vm, encode_record(replace(export, opened_ns=1)))
    wait_until(lambda: not before & connections(), "the old connection is gone")
    world.wait_for_ticks()
    assert disk_limits(world) == [(10, 3 << 20)]
    limit(0, 0)


def test_a_guest_with_windows_hardware_keeps_writing_while_its_scsi_disk_is_reconnected(world: World) -> None:
    def nodes() -> set[str]:
        return {node["node-name"] for node in world.ask_qemu("query-named-block-nodes")} - {"disk"}

    world.launch(hardware=4, devices=replace(WINDOWS, disk_bus="scsi", smbios_uuid=OTHER_UUID, disk_iops=500))
    report = world.wait_until(RunState.RUNNING)
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()
    assert world.ask_qemu("query-uuid")["UUID"] == OTHER_UUID
    assert world.ask_qemu("query-vm-generation-id")["guid"] == str(generation_id(replace(SPEC, uuid=world.uuid)))
    wait_until(lambda: disk_limits(world) == [(500, 0)], "the disk is limited")
    for opened_ns in (1, 2):
        before, export = nodes(), world.read(EXPORTS + world.vm, Export)
        world.client.put(EXPORTS + world.vm, encode_record(replace(export, opened_ns=opened_ns)))
        wait_until(lambda before=before: not before & nodes(), "the old connection is gone")
        world.wait_for_ticks()
    assert world.wait_until(RunState.RUNNING).pid == report.pid
    assert disk_limits(world) == [(500, 0)]
    assert find_flaws(read_disk(world.pool.disk)) == ()
    assert b"disk failed" not in next(world.host.data_dir.glob("vms/*.console")).read_bytes()
