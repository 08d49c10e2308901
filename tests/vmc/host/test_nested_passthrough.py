"""A host passes an NVMe drive and a USB stick to a KVM guest whose pool is on LUKS, all within an emulated machine.

This says nothing about real GPUs, their drivers or their resets.
"""

import json
import mmap
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from emulated_machine import PATIENT_HOST, debian_kernel, emulated_machine
from host_rig import ask_monitor, running

from plasmacloud.base import failure_timeouts
from plasmacloud.base.process import ManagedProcess
from plasmacloud.guests import ticker
from support.cli import Cli
from support.store import Etcd
from support.wait import wait_until

pytestmark = [pytest.mark.release("nested-kvm"), pytest.mark.timeout(3000)]

SLOW_S = 900.0
MODULES = (
    *("crc32c_generic", "crct10dif_generic", "crc64_rocksoft_generic", "nvme", "virtio_blk", "ext4", "xhci_pci"),
    *("vfio_pci", "vfio_iommu_type1", "dm_crypt", "ecb", "xts", "algif_skcipher"),
)
STICK = {"driver": "usb-storage", "id": "stick", "drive": "stick", "serial": "A1"}
SCRIPT = """
ip link set eth0 up; ip address add 10.0.2.15/24 dev eth0
/applets/nc -ll -p {port} -e /applets/nc 10.0.2.2 {port} &
export DM_DISABLE_UDEV=1 {timeouts}=120s
plasma() {{ {python} /shared/host.py --endpoints 127.0.0.1:{port} --timeout 60s "$@"; }}
while true; do
    until [ -e /shared/command ]; do sleep 1; done
    mv /shared/command /tmp/command; . /tmp/command >/shared/partial 2>&1; mv /shared/partial /shared/output
done
"""
LUKS = """
echo secret >/key; mkdir /data
cryptsetup luksFormat -q --type luks2 --pbkdf pbkdf2 --pbkdf-force-iterations 1000 /dev/vda /key
cryptsetup open --key-file /key /dev/vda data && mkfs.ext4 -q /dev/mapper/data && mount /dev/mapper/data /data
"""
HOST = """
plasma host run --name h1 --data-dir /data/h1 --lease 120s --memory 512MiB >/shared/h1.log 2>&1 \\
    --device fast=pci:00:10,id=1b36:0010 --device stick=usb:46f4:0001,serial=A1 &
"""


class Machine:
    def __init__(self, directory: Path, process: ManagedProcess, cli: Cli) -> None:
        self.directory, self.process, self.cli = directory, process, cli

    def shell(self, command: str) -> str:
        """Run a command inside the emulated machine, and return its output."""
        (output := self.directory / "output").unlink(missing_ok=True)
        (self.directory / "new").write_text(command)
        (self.directory / "new").rename(self.directory / "command")
        self.until(output.exists, f"`{command}` has ended")
        return output.read_text().strip()

    def until(self, condition, what: str) -> None:
        wait_until(lambda: condition() or not self.process.running, what, timeout=SLOW_S)
        assert self.process.running, self.process.log_path.read_text(errors="replace")


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    if not shutil.which("cryptsetup", path="/usr/sbin"):
        pytest.skip("cryptsetup is not installed")
    work, shared = tmp_path_factory.mktemp("work"), tmp_path_factory.mktemp("machine")
    (shared / "host.py").write_text(PATIENT_HOST)
    (shared / "nvme").write_bytes(ticker.IMAGE)
    devices = ["-machine", "q35", "-device", "intel-iommu,intremap=on,caching-mode=on", "-device", "qemu-xhci"]
    for name, size_bytes in {"nvme": 16 << 20, "stick": 1 << 20, "luks": 2 << 30}.items():
        with (shared / name).open("ab") as file:
            file.truncate(size_bytes)
        devices += ["-blockdev", f"file,node-name={name},filename={shared / name}"]
    devices += ["-device", "nvme,drive=nvme,serial=1,addr=0x10", "-device", "virtio-blk-pci,drive=luks"]
    devices += ["-device", json.dumps(STICK), "-qmp", f"unix:{shared}/qmp,server=on,wait=off"]
    with Etcd(work) as store:
        port = store.endpoints[0].rpartition(":")[2]
        script = SCRIPT.format(port=port, python=sys.executable, timeouts=failure_timeouts.VARIABLE)
        nic = "user,model=virtio-net-pci"
        process = emulated_machine(debian_kernel(work), shared, script, modules=MODULES, nic=nic, devices=devices)
        with running(process):
            machine = Machine(shared, process, Cli("--endpoints", store.address, "--timeout", "60s"))
            output = machine.shell(LUKS + "mount")
            assert "/dev/mapper/data on /data" in output, output
            yield machine


def test_require_encryption_refuses_only_the_directory_that_is_not_on_luks(machine: Machine) -> None:
    config = 'name = "n1"\nrequire-encryption = true\ndata-dir = "/data"\n[pool]\n'
    for drive, result in (("/data/hdd", "is valid"), ("/mnt/hdd", "not on LUKS: /mnt/hdd\n")):
        (machine.directory / "server.toml").write_text(f'{config}drive = ["hdd:{drive}"]\n')
        assert result in machine.shell("plasma server --check --config /shared/server.toml")


def test_devices_that_the_host_uses_are_not_offered(machine: Machine) -> None:
    listing = machine.shell("plasma host devices -o json")
    usable = {each["entry"]: each["usable"] for each in json.loads(listing)}
    assert usable["NAME=pci:0000:00:10,id=1b36:0010"] == "yes, but without failover"
    assert usable["NAME=usb:46f4:0001,serial=A1"] == "yes, but without failover"
    assert {"no: the host uses the drive vda", "no: the host's network interface eth0 is up"} < set(usable.values())


def test_a_guest_writes_to_a_pool_on_luks_and_to_a_drive_that_the_agent_passes_through(machine: Machine) -> None:
    def ticks_on_nvme(boot: int) -> None:
        def newest() -> ticker.Tick:
            return ticker.read_disk(machine.directory / "nvme").state or ticker.Tick(0, 0)

        before = newest().counter
        machine.until(lambda: newest().boot == boot and newest().counter > before + 3, "the guest writes to the drive")

    def has_stick() -> bool:
        return ":1.0" in machine.shell("ls /sys/bus/usb/drivers/usbfs")

    plasma, within = machine.cli.ok, ("--within", "10m")
    machine.shell(HOST)
    machine.until(lambda: " ready " in machine.cli("host", "list").output, "the host is ready")
    machine.shell("plasma pool serve --data-dir /data/pool >/shared/pool.log 2>&1 &")
    machine.until(lambda: "ticker" in machine.cli("pool", "list").output, "the pool is ready")
    assert machine.cli.json("host", "show", "h1")["accelerator"] == "kvm"
    plasma("quota", "set", "default", "--host-device", "fast=1", "--host-device", "stick=1")
    windows = ("--guest-type", "windows", "--firmware", "bios", "--memory", "64MiB")
    plasma("vm", "create", "ticker", "clock", *windows, "--host-devices", "fast,stick", "--boot", "fast", *within)
    ticks_on_nvme(boot=1)
    status = machine.shell("cat /proc/$(pidof qemu-system-x86_64)/status")
    assert "Uid:\t0" not in status
    assert "Seccomp:\t2" in status
    assert "storage device cannot be fenced" in " ".join(machine.cli("status").output.split())

    ask_monitor(str(machine.directory / "qmp"), "device_del", id="stick")
    machine.until(lambda: "not plugged in" in " ".join(machine.cli("status").output.split()), "the stick is missed")
    ask_monitor(str(machine.directory / "qmp"), "device_add", **STICK)
    held = "ls -l /proc/$(pidof qemu-system-x86_64)/fd | grep /dev/bus/usb | grep -v deleted"
    machine.until(lambda: machine.shell(held), "QEMU has the stick again")
    plasma("vm", "reset", "clock", *within)
    ticks_on_nvme(boot=2)
    machine.until(has_stick, "the guest's firmware has configured the stick")

    plasma("vm", "set", "clock", "--boot", "root")
    machine.shell("kill -9 $(pidof qemu-system-x86_64)")

    def ticks_on_pool() -> bool:
        machine.shell("cp /data/pool/disks/clock-*.raw /shared/root")
        return ticker.read_disk(machine.directory / "root").state is not None

    machine.until(ticks_on_pool, "the restarted guest writes to the pool")
    plasma("vm", "stop", "clock", "--force", *within)
    machine.until(lambda: machine.shell("sync; stat -c %u /dev/vfio/[0-9]*") == "0", "root owns the IOMMU group again")
    with (machine.directory / "luks").open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as drive:
        assert drive[:4] == b"LUKS"
        assert drive.find(ticker.IMAGE[:64]) == -1
