"""Real Linux guests use their disks, NICs, CD, firmware and TPM through migrations and the death of their machines."""

import asyncio
import contextlib
import os
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from device_guest import MEMORY_MIB, READY, ensure_images
from guest_shell import DEFINE_INDEX, INDEX, OWNER, READ_INDEX, SECURE_BOOT, VARIABLE, ShellCluster, tpm
from host_rig import children, qemu_or_skip

from plasmacloud.base.process import ManagedProcess
from plasmacloud.client import Client
from plasmacloud.guests import uefi_ticker
from plasmacloud.vmc.host.firmware.ovmf import host_features
from plasmacloud.vmc.service.freeze import frozen
from support.store import Etcd, Store
from support.wait import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]

MEMORY = f"{MEMORY_MIB}MiB"


class Cloud(ShellCluster):
    """Two hosts and two storage servers."""

    def __init__(self, directory: Path, store: Store) -> None:
        super().__init__(directory, store, hosts=("h1", "h2"), pools=("a", "b"), lease="12s")

    def until(self, vm: str, key: str, value: object) -> None:
        wait_until(lambda: self.show(vm)[key] == value, f"{vm} has {key} {value}", explain=lambda: self.show(vm))

    def pauses(self) -> int:
        return sum(host.log.read_text().count("guest: paused") for host in self.hosts.values())

    def write_tpm(self, vm: str, value: str) -> None:
        assert self.shell(vm, tpm(0x137, OWNER + INDEX, f"0004{value.encode().hex()}0000"))[12:20] == "00000000"

    def read_tpm(self, vm: str) -> str:
        return bytes.fromhex(self.shell(vm, READ_INDEX))[16:20].decode()

    def kill_primary(self, vm: str) -> ManagedProcess:
        """Kill the storage server of the VM once another can take over."""
        wait_until(lambda: "in sync on" in self.plasma("vm", "show", vm), "the replica is in sync")
        address = self.show(vm)["export"]["address"]
        (primary,) = (pool for name, pool in self.pools.items() if self.pool_addresses[name] == address)
        primary.kill()
        return primary


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    qemu_or_skip()
    if not shutil.which("mformat"):
        pytest.skip("mtools is not installed")
    if not shutil.which("apt-get"):
        pytest.skip("the guest is built from Debian packages, which needs apt-get")
    disk, _ = ensure_images()
    directory = tmp_path_factory.mktemp("devices")
    with Etcd(directory) as store, Cloud(directory, store) as cloud:
        cloud.plasma("image", "import", disk, "--as", "shell", "--no-cloud-init")
        (iso := directory / "small.iso").write_bytes(uefi_ticker.installer_iso())
        cloud.plasma("image", "import", iso, "--as", "cd")
        yield cloud


@pytest.fixture(scope="module")
def db(cloud: Cloud) -> Iterator[str]:
    """A running guest. The last test that uses it stops it."""
    options = ("--memory", MEMORY, "--network", "lan", "--guest-type", "windows", "--firmware", "bios", "--tpm")
    launch(cloud, "tpm", "shell", "db", *options)
    yield "db"
    cloud.plasma("vm", "delete", "db", "--force")


def test_devices_are_plugged_in_grown_migrated_and_removed(cloud: Cloud, db: str) -> None:
    assert "added the disk data" in cloud.plasma("vm", "disk", "create", db, "32MiB", "--name", "data")
    data = cloud.disk(db, "data")
    cloud.shell(db, f"mke2fs -q {data} >/dev/null && mount -t ext4 {data} /mnt && echo one >/mnt/file && sync")
    cloud.plasma("vm", "disk", "grow", db, "data", "+32MiB")
    cloud.plasma("vm", "set", db, "--disk", "100MiB")
    for device, size_mib in ((data, 64), ("/dev/vda", 100)):
        cloud.shell(db, f"until [ $(blockdev --getsize64 {device}) = {size_mib << 20} ]; do sleep 0.2; done")
    cloud.shell(db, "echo grown | dd of=/dev/vda bs=1M seek=99 conv=fsync 2>/dev/null")
    assert "cannot shrink from 64" in cloud.plasma("vm", "disk", "grow", db, "data", "48MiB", exit_code=6)

    cloud.plasma("vm", "nic", "add", db, "lan", "--mac", "52:54:00:01:02:03", "--model", "e1000")
    cloud.shell(db, "until ifconfig eth1 up 2>/dev/null; do sleep 0.2; done")
    lease = "udhcpc -i eth1 -q -n -t 20 -T 1 -s /bin/true"
    assert "lease of 10.1.2.3 obtained" in cloud.shell(db, lease)
    cloud.plasma("vm", "cdrom", "insert", db, "cd")
    # Linux probes the two SATA controllers in parallel, so the drives have no fixed names.
    drive = "/dev/$(ls /sys/bus/pci/devices/*:1f.2/ata*/host*/target*/*/block)"
    label = f"dd if={drive} bs=2048 skip=16 count=1 iflag=direct 2>/dev/null | grep -o CD001"
    cloud.shell(db, f"until {label}; do sleep 0.5; done")  # A drive first reports that its medium has changed.

    cloud.plasma("vm", "set", db, "--driver-cdrom", "cd")
    drivers = label.replace("1f.2", "19.0")
    cloud.shell(db, f"until {drivers}; do sleep 0.5; done")
    cloud.plasma("vm", "disk", "create", db, "8MiB", "--name", "log", "--bus", "scsi")
    cloud.shell(db, "until [ -b /dev/sda ]; do sleep 0.2; done; echo scsi | dd of=/dev/sda conv=fsync")
    cloud.plasma("vm", "disk", "grow", db, "log", "16MiB")
    cloud.shell(db, f"until [ $(blockdev --getsize64 /dev/sda) = {16 << 20} ]; do sleep 0.2; done")

    assert cloud.shell(db, DEFINE_INDEX)[12:20] == "00000000"
    cloud.write_tpm(db, "1111")
    cloud.plasma("vm", "migrate", db, "--within", "120s")
    primary = cloud.kill_primary(db)
    cloud.shell(db, "echo two >>/mnt/file && umount /mnt")
    primary.start()
    assert cloud.read_tpm(db) == "1111"
    assert cloud.shell(db, f"{label} && {drivers}").split() == ["CD001", "CD001"]
    assert cloud.shell(db, "dd if=/dev/sda count=1 iflag=direct 2>/dev/null | head -n 1") == "scsi"
    assert "lease of 10.1.2.3 obtained" in cloud.shell(db, lease)
    assert cloud.shell(db, "dd if=/dev/vda bs=1M skip=99 iflag=direct 2>/dev/null | head -n 1") == "grown"

    assert "is attached" in cloud.plasma("vm", "disk", "delete", db, "data", exit_code=3)
    cloud.plasma("vm", "disk", "detach", db, "data")
    cloud.plasma("vm", "disk", "detach", db, "log")
    cloud.plasma("vm", "nic", "remove", db, "nic1")
    cloud.plasma("vm", "cdrom", "eject", db)
    cloud.shell(db, f"[ ! -e {data} ] && [ ! -e /dev/sda ] && [ ! -e /sys/class/net/eth1 ] && ! ({label})")
    cloud.plasma("vm", "disk", "attach", db, "data")
    assert cloud.shell(db, f"mount -t ext4 {cloud.disk(db, 'data')} /mnt && cat /mnt/file").split() == ["one", "two"]
    assert cloud.console(db).count(READY) == 1, "the guest was never restarted"


def test_the_guest_agent_tells_addresses_freezes_and_sets_the_clock(cloud: Cloud, db: str) -> None:
    cloud.shell(db, "ifconfig eth0 192.0.2.7 up")
    cloud.until(db, "guest_addresses", ["192.0.2.7"])
    cloud.until(db, "health", "healthy")
    cloud.plasma("vm", "disk", "create", db, "8MiB", "--name", "frost")
    device = cloud.disk(db, "frost")
    cloud.shell(db, f"mkdir /frost && mke2fs -q {device} >/dev/null && mount -t ext4 {device} /frost")

    async def freeze() -> None:
        async with Client(cloud.store.endpoints) as client, frozen(client, db) as is_frozen:
            assert is_frozen
            await asyncio.to_thread(cloud.shell, db, "(touch /frost/file &); sleep 1; [ ! -e /frost/file ]")

    asyncio.run(freeze())
    cloud.shell(db, "until [ -e /frost/file ]; do sleep 0.2; done; umount /frost")

    cloud.shell(db, "date -s 2001-01-01")
    cloud.plasma("vm", "pause", db)
    time.sleep(1.5)  # A shorter pause does not count as drift.
    cloud.plasma("vm", "resume", db)
    cloud.shell(db, "while [ $(date +%Y) = 2001 ]; do sleep 0.5; done")


def test_a_hung_guest_is_reset_but_not_while_its_storage_stalls(cloud: Cloud, db: str) -> None:
    cloud.plasma("vm", "set", db, "--health-check", "agent,timeout=6s")
    for address in ("192.0.2.8", "192.0.2.9"):  # The second report is from a check that began after the change.
        cloud.shell(db, f"ifconfig eth0 {address} up")
        cloud.until(db, "guest_addresses", [address])
    cloud.until(db, "health", "healthy")
    assert cloud.show(db)["resets"] == 0
    boots, pauses = cloud.console(db).count(READY), cloud.pauses()
    with contextlib.ExitStack() as stalled:
        for pool in cloud.pools.values():
            for pid in (pool.pid, *children(pool.pid)):
                os.kill(pid, signal.SIGSTOP)
                stalled.callback(os.kill, pid, signal.SIGCONT)
        read = "dd if=/dev/vda of=/dev/null count=1 iflag=direct"
        cloud.type(db, f"killall -STOP qemu-ga; {read}; killall -CONT qemu-ga")
        cloud.until(db, "health", "unhealthy")
        wait_until(lambda: cloud.pauses() > pauses, "the check has timed out, and QEMU waits for the read")
    cloud.until(db, "health", "healthy")
    assert (cloud.show(db)["resets"], cloud.console(db).count(READY)) == (0, boots)

    cloud.type(db, "killall -STOP qemu-ga")
    cloud.until(db, "last_reset", "the guest agent did not answer for 6 s")
    cloud.wait_for_boot(db, boots + 1)
    cloud.until(db, "health", "healthy")
    cloud.plasma("vm", "stop", db)
    assert "the agent shuts down" in cloud.console(db)


@pytest.mark.release("scenarios")
def test_a_guest_whose_tcp_port_closes_is_reset_also_after_a_migration(cloud: Cloud) -> None:
    options = ("--memory", MEMORY, "--network", "front", "--health-check", "tcp:80,timeout=6s")
    cloud.plasma("vm", "create", "shell", "web", *options)
    cloud.wait_for_boot("web", 1)
    lease = cloud.shell("web", "ifconfig eth0 up; udhcpc -i eth0 -q -n -t 20 -T 1 -s /bin/true")
    (address,) = re.findall(r"lease of (\S+) obtained", lease)
    cloud.until("web", "health", "starting")
    cloud.shell("web", f"ifconfig eth0 {address} && httpd -p 80")
    cloud.until("web", "health", "healthy")
    cloud.plasma("vm", "migrate", "web", "--within", "120s")
    cloud.until("web", "health", "healthy")
    assert cloud.show("web")["resets"] == 0

    cloud.shell("web", "killall httpd")
    cloud.until("web", "resets", 1)
    assert "80" in cloud.show("web")["last_reset"]
    cloud.until("web", "health", "starting")
    cloud.plasma("vm", "delete", "web", "--force")


def survive(cloud: Cloud, vm: str, write: Callable[[str], None], read: Callable[[], str]) -> None:
    """Check that a value follows a migration, is written through a storage failover, and outlives the host."""
    write("1111")
    cloud.plasma("vm", "migrate", vm, "--within", "120s")
    assert read() == "1111"
    primary = cloud.kill_primary(vm)
    write("2222")
    primary.start()
    host = cloud.hosts[cloud.show(vm)["host"]].process
    host.kill()
    cloud.wait_for_boot(vm, 2)
    host.start()
    assert read() == "2222"


def launch(cloud: Cloud, feature: str, *arguments: str) -> None:
    if feature not in host_features():
        pytest.skip(f"this machine does not provide {feature}; install ovmf and swtpm")
    cloud.wait_ready()
    cloud.plasma("vm", "create", *arguments)
    cloud.wait_for_boot(arguments[1], 1)


@pytest.mark.release("scenarios")
def test_the_tpm_keeps_its_state_and_the_watchdog_resets(cloud: Cloud) -> None:
    launch(cloud, "tpm", "shell", "safe", "--memory", MEMORY, "--tpm", "--watchdog")
    assert cloud.shell("safe", DEFINE_INDEX)[12:20] == "00000000"
    survive(cloud, "safe", lambda value: cloud.write_tpm("safe", value), lambda: cloud.read_tpm("safe"))
    cloud.type("safe", "watchdog -T 2 -t 1 /dev/watchdog; sleep 1; killall -STOP watchdog")
    cloud.until("safe", "last_reset", "its watchdog fired")
    cloud.plasma("vm", "delete", "safe", "--force")


@pytest.mark.release("scenarios")
def test_a_cd_boots_under_secure_boot_and_keeps_its_variables_and_sata_disk(cloud: Cloud) -> None:
    def write(value: str) -> None:
        cloud.shell("new", f"echo {value} | dd of=/dev/sda bs=1M seek=63 conv=fsync")
        cloud.shell("new", f"printf '\\7\\0\\0\\000{value}' | dd of={VARIABLE}")

    def read() -> str:
        on_disk = cloud.shell("new", "dd if=/dev/sda bs=1M skip=63 iflag=direct 2>/dev/null | head -n 1")
        assert cloud.shell("new", f"[ -e {VARIABLE} ] || mount -t efivarfs efi /mnt; tail -c 4 {VARIABLE}") == on_disk
        return on_disk

    cloud.plasma("image", "import", ensure_images()[1], "--as", "installer")
    options = ("--memory", "512MiB", "--disk", "64MiB,bus=sata", "--cdrom", "installer", "--firmware", "uefi-secure")
    launch(cloud, "uefi-secure", "blank", "new", *options)
    assert cloud.shell("new", f"mount -t efivarfs efi /mnt && xxd -p {SECURE_BOOT}").endswith("01")
    survive(cloud, "new", write, read)
    cloud.plasma("vm", "delete", "new", "--force")
