"""The KVM path on a machine without KVM: two hosts run inside an emulated machine whose AMD processor can nest guests.

The test takes several minutes, and belongs to `./dev release-check`. It downloads Debian's generic kernel, unless
PLASMA_TEST_KERNEL names a directory with the unpacked package.

It says nothing about speed, or about Intel processors.
"""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest
from host_rig import qemu_or_skip, running

import plasmacloud
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import SyncClient
from plasmacloud.guests.linux.initrd import _libraries, cpio_archive, find_file, load_order
from plasmacloud.guests.linux.packages import Packages
from plasmacloud.guests.ticker import Tick, find_flaws, read_disk
from plasmacloud.vmc.model import records
from support.cli import PLASMA, Cli
from support.store import Store
from support.wait import DEADLINE_S, wait_until

SLOW_S = 600.0

INIT = """#!/busybox sh
for applet in $(/busybox --list); do /busybox ln -s /busybox /applets/$applet; done
export PATH=/applets:/usr/bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
for module in /modules/*; do insmod $module; done
chgrp 36 /dev/kvm; chmod 660 /dev/kvm
mount -t 9p -o version=9p2000.L,msize=512000 shared /shared
{mounts}
ip link set lo up; ip link set eth0 up; ip address add 10.0.2.15/24 dev eth0
for port in {ports}; do nc -ll -p $port -e nc 10.0.2.2 $port & done
host() {{
    exec {python} -m plasmacloud --endpoints {endpoint} --timeout 30s host run --name $1 --data-dir /$1 \\
        --listen 127.0.0.1:$2 --lease 30s --memory 256MiB >/shared/$1.log 2>&1
}}
host h1 7390 &
until grep -q "managing VMs" /shared/h1.log; do sleep 2; done
host h2 7391 &
keeper=$!
until [ -e /shared/kill-h2 ]; do sleep 1; done
grep -h "^Uid\\|^Seccomp:" /proc/$(pidof qemu-system-x86_64)/status >/shared/confined
kill -9 $keeper
sleep 3600
"""


@pytest.fixture
def kernel(tmp_path: Path) -> Path:
    if unpacked := os.environ.get("PLASMA_TEST_KERNEL"):
        return Path(unpacked)
    if not shutil.which("apt-get"):
        pytest.skip("downloading the kernel needs apt-get; set PLASMA_TEST_KERNEL instead")
    packages = Packages(tmp_path / "apt", print)
    packages.download(["linux-image-amd64"])
    packages.unpack(["linux-image-amd64"], tmp_path / "kernel")
    return tmp_path / "kernel"


def emulated_machine(kernel: Path, directory: Path, endpoint: str, pool_port: int) -> ManagedProcess:
    """Return the machine. It sees this machine's programs, and reaches only the store and the pool."""
    qemu, busybox = qemu_or_skip(), Path(shutil.which("busybox") or pytest.skip("busybox is missing"))
    exported = [sys.prefix, str(Path(plasmacloud.__file__).parent.parent), "/usr"]
    options = "ro,version=9p2000.L,msize=512000,cache=loose"
    mounts = "\n".join(f"mkdir -p {path}; mount -t 9p -o {options} dir{n} {path}" for n, path in enumerate(exported))
    mounts += "\nmount --bind /usr/lib /lib; mount --bind /usr/lib64 /lib64"
    ports = f"{endpoint.rpartition(':')[2]} {pool_port}"
    init = INIT.format(mounts=mounts, ports=ports, python=sys.executable, endpoint=endpoint)
    modules = load_order(kernel, ["virtio_pci", "virtio_net", "9pnet_virtio", "9p", "kvm_amd"])
    files = {"init": init.encode(), "busybox": busybox.read_bytes(), **_libraries(Path("/"), busybox)}
    files |= {f"modules/{number:02}.ko": module for number, module in enumerate(modules.values())}
    (directory / "initrd").write_bytes(cpio_archive(files, {}, ["proc", "sys", "dev", "tmp", "shared", "applets"]))
    argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-display", "none", "-serial", "stdio", "-m", "1536"]
    argv += ["-accel", "tcg", "-cpu", "max", "-nic", "user,model=virtio-net-pci", "-initrd", str(directory / "initrd")]
    argv += [
        "-kernel",
        str(find_file(kernel, ["boot"], "vmlinuz*")),
        "-append",
        "console=ttyS0 quiet mitigations=off",
    ]
    argv += ["-virtfs", f"local,path={directory},mount_tag=shared,security_model=none"]
    for number, path in enumerate(exported):
        argv += ["-virtfs", f"local,path={path},mount_tag=dir{number},security_model=none,readonly=on"]
    return ManagedProcess("machine", argv, log_path=directory / "machine.log", env=qemu.full_environment())


@pytest.mark.release("nested-kvm")
@pytest.mark.timeout(1800)
def test_a_guest_boots_migrates_and_fails_over_under_kvm(kernel: Path, store: Store, tmp_path: Path) -> None:
    command = [*PLASMA, "--endpoints", store.endpoints[0]]

    plasma = Cli("--endpoints", store.address, "--timeout", "60s").ok

    def newest() -> Tick:
        disks = list((tmp_path / "pool" / "disks").glob("clock-*.raw"))
        return (read_disk(disks[0]).state if disks else None) or Tick(0, 0)

    def ticks_on(host: str, boot: int) -> None:
        before = newest().counter
        wait_until(
            lambda: newest().counter > before + 5 and newest().boot == boot, f"it ticks on {host}", timeout=SLOW_S
        )
        assert json.loads(plasma("vm", "show", "clock", "-o", "json"))["host"] == host

    (port,) = free_ports(1)
    serve = [*command, "pool", "serve", "--data-dir", str(tmp_path / "pool"), "--listen", f"127.0.0.1:{port}"]
    shared = tmp_path / "machine"
    shared.mkdir()
    machine = emulated_machine(kernel, shared, store.endpoints[0], port)
    with (
        running(ManagedProcess("pool", serve, log_path=tmp_path / "pool.log"), machine),
        SyncClient(store.endpoints, timeout=DEADLINE_S) as client,
    ):
        wait_until(
            lambda: len(client.get(records.HOSTS, prefix=True).kvs) == 2 or not machine.running,
            "the hosts are there",
            timeout=SLOW_S,
        )
        hosts = [records.decode_record(kv.value, records.HostRecord) for kv in client.get(records.HOSTS, prefix=True)]
        assert [host.accelerator for host in hosts] == ["kvm", "kvm"], machine.log_path.read_text()
        assert all(host.cpu_models for host in hosts)

        plasma("vm", "launch", "ticker", "clock", "--within", "5m")
        ticks_on("h1", boot=1)
        spec = records.decode_record(client.get(records.VMS + "clock").kvs[0].value, records.VmSpec)
        assert spec.cpu_model == hosts[0].cpu_models[0]
        plasma("vm", "migrate", "clock", "--to", "h2", "--within", "5m")
        ticks_on("h2", boot=1)
        (shared / "kill-h2").touch()
        ticks_on("h1", boot=2)
        assert find_flaws(read_disk(next((tmp_path / "pool" / "disks").glob("clock-*.raw")))) == ()
        assert "Uid:\t0" not in (shared / "confined").read_text()
        assert "Seccomp:\t2" in (shared / "confined").read_text()
