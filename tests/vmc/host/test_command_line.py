"""The content of QEMU's command line, to which user input cannot add options."""

import json
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.vmc.host.qemu.command_line import Program, UnusableSpecError, hardware_of_command, qemu_command
from plasmacloud.vmc.model.devices import Devices, Disk
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import Export

UUID = "0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5"
PROGRAM = Program(path=Path("/usr/bin/qemu-system-x86_64"), arguments=("-L", "/firmware"))
SPEC = VmSpec(name="web", uuid=UUID, image="ticker", cpus=2, memory_mib=64)
EXPORT = Export(uuid=UUID, generation=3, name="web-0b4ba9f0.g3", address="[::1]:10809")


def options(argv: tuple[str, ...]) -> dict[str, list[str]]:
    """The values of each option."""
    found: dict[str, list[str]] = {}
    name = ""
    for word in argv[1:]:
        if word.startswith("-"):
            name = word
            found.setdefault(name, [])
        else:
            found[name].append(word)
    return found


def test_the_command_line_has_the_identity_resources_and_disk_of_the_vm() -> None:
    argv = qemu_command(PROGRAM, SPEC, EXPORT)
    assert argv[:3] == ("/usr/bin/qemu-system-x86_64", "-L", "/firmware")
    found = options(argv)
    assert found["-name"] == ["guest=web.g3"]
    assert found["-uuid"] == [UUID]
    assert (found["-smp"], found["-m"]) == (["2"], ["size=64M"])
    assert found["-device"] == ["virtio-blk-pci,id=disk0,drive=disk,werror=stop,rerror=stop"]
    assert found["-S"] == [], "the keeper lets it run"
    assert len(found["-mon"]) == 2
    connection, disk = map(json.loads, found["-blockdev"])
    assert connection["server"] == {"type": "inet", "host": "::1", "port": "10809", "keep-alive": True}
    assert connection["export"] == "web-0b4ba9f0.g3"
    assert disk["file"] == connection["node-name"]


def test_an_incoming_guest_has_no_disk_connection() -> None:
    """The guest cannot write even if it is resumed by mistake."""
    found = options(qemu_command(PROGRAM, SPEC, EXPORT, arrives=True))
    connection, disk = map(json.loads, found["-blockdev"])
    assert (connection["driver"], disk["file"]) == ("null-co", connection["node-name"])
    assert found["-incoming"] == ["defer"]


def test_network_and_cloud_init_settings_add_their_devices() -> None:
    spec = msgspec.structs.replace(SPEC, network="user", cloud_init="0123456789abcdef")
    before, found = (options(qemu_command(PROGRAM, each, EXPORT)) for each in (SPEC, spec))
    assert found["-netdev"] == ["user,id=net0"]
    assert found["-device"][1:] == [
        "virtio-blk-pci,id=disk1,drive=seed",
        "virtio-net-pci,id=nic0,netdev=net0,mac=52:54:00:0b:4b:a9,romfile=",
    ]
    seed = json.loads(found["-blockdev"][-1])
    assert (seed["filename"], seed["read-only"]) == ("vms/web-0b4ba9f0.g3.seed", True)
    assert {name for name in found if name not in before} == {"-netdev"}


@pytest.mark.parametrize(
    "changes",
    [
        {"name": "web,accel=kvm"},
        {"name": "-snapshot"},
        {"name": "../web"},
        {"name": ""},
        {"name": "web\n"},
        {"uuid": "0b4ba9f0,x"},
        {"uuid": UUID.upper()},
        {"cpus": 0},
        {"memory_mib": -1},
    ],
    ids=str,
)
def test_an_invalid_spec_is_refused(changes: dict[str, object]) -> None:
    spec = msgspec.structs.replace(SPEC, **changes)
    with pytest.raises(UnusableSpecError):
        qemu_command(PROGRAM, spec, msgspec.structs.replace(EXPORT, uuid=spec.uuid))


def test_a_disk_of_another_vm_is_refused() -> None:
    with pytest.raises(UnusableSpecError):
        qemu_command(PROGRAM, SPEC, msgspec.structs.replace(EXPORT, uuid="another"))


@given(st.text(max_size=80), st.text(max_size=80), st.integers(), st.integers())
def test_user_input_cannot_inject_qemu_options(name: str, export: str, cpus: int, memory_mib: int) -> None:
    """Any input is either refused or gives the same options with the same number of values."""
    spec = msgspec.structs.replace(SPEC, name=name, cpus=cpus, memory_mib=memory_mib)
    try:
        argv = qemu_command(PROGRAM, spec, msgspec.structs.replace(EXPORT, name=export))
    except UnusableSpecError:
        return
    shape = {option: [value.count(",") for value in values] for option, values in options(argv).items()}
    expected = options(qemu_command(PROGRAM, SPEC, EXPORT))
    del shape["-blockdev"], expected["-blockdev"]  # JSON
    assert shape == {option: [value.count(",") for value in values] for option, values in expected.items()}


@pytest.mark.parametrize("screen", [False, True])
def test_hardware_version_2_adds_one_display_adapter_and_serial_numbers_and_moves_no_device(screen: bool) -> None:
    spec = msgspec.structs.replace(SPEC, network="user", cloud_init="0123456789abcdef", screen=screen)
    old, new = (qemu_command(PROGRAM, msgspec.structs.replace(spec, hardware=each), EXPORT) for each in (1, 2))
    disk, seed, nic, *display = options(old)["-device"]
    assert [each.partition(",")[0] for each in display] == (["VGA", "qemu-xhci", "usb-tablet"] if screen else [])
    assert options(new)["-device"] == [
        f"{disk},serial=disk0",
        f"{seed},serial=cloud-init",
        nic,
        *(display or ["VGA,id=screen0"]),
    ]
    assert ("-vnc" in new, "-smbios" in old) == (screen, False)
    assert (hardware_of_command(old), hardware_of_command(new)) == (1, 2)


def test_the_hardware_of_a_later_release_is_refused() -> None:
    with pytest.raises(UnusableSpecError, match="needs hardware version 99"):
        qemu_command(PROGRAM, msgspec.structs.replace(SPEC, hardware=99), EXPORT)


@pytest.mark.parametrize("bus", ["virtio", "sata", "scsi"])
def test_every_disk_passes_flushes_on_and_pauses_the_guest_on_an_error(bus) -> None:
    devices = Devices(disk_bus=bus, disks=(Disk(volume="data", bus=bus, slot=1),))
    found = options(qemu_command(PROGRAM, msgspec.structs.replace(SPEC, hardware=4, devices=devices), EXPORT))
    disks = [set(device.split(",")) for device in found["-device"] if ",drive=" in device]
    assert [{"werror=stop", "rerror=stop"} <= disk for disk in disks] == [True, True]
    assert "no-flush" not in str(found)
