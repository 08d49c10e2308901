"""An emulated machine with Debian's generic kernel, whose AMD processor can nest KVM guests.

The kernel is downloaded, unless PLASMA_TEST_KERNEL names a directory with the unpacked package. All programs are this
machine's own, mounted read-only.
"""

import os
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path

import msgspec
import pytest
from host_rig import qemu_or_skip

import plasmacloud
from plasmacloud.base.process import ManagedProcess
from plasmacloud.guests.linux.initrd import _libraries, cpio_archive, find_file, load_order
from plasmacloud.guests.linux.packages import Packages

# On one emulated processor, an agent's imports alone can take longer than the 20 seconds after which it counts as hung.
PATIENT_HOST = """
import runpy
from plasmacloud.vmc.host.keeper import agent_process
from plasmacloud.vmc.host.qemu import accelerator
agent_process.SILENT_S = accelerator.DEADLINE_S = 300.0
runpy.run_module("plasmacloud", run_name="__main__")
"""
_MODULES = ("virtio_pci", "virtio_net", "9pnet_virtio", "9p", "kvm_amd", "vhost_net", "bridge")
_INIT = """#!/busybox sh
/busybox --install -s /applets
export PATH=/usr/bin:/usr/sbin:/applets PYTHONPATH={source}
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
for module in /modules/*; do insmod $module; done
chgrp 36 /dev/kvm; chmod 660 /dev/kvm
mount -t 9p -o version=9p2000.L,msize=512000 shared /shared
{mounts}
/applets/mount --bind /usr/lib /lib; /applets/mount --bind /usr/lib64 /lib64
ip link set lo up
{script}
/applets/poweroff -f
"""


def debian_kernel(work: Path) -> Path:
    """Return the directory of the unpacked kernel package."""
    if unpacked := os.environ.get("PLASMA_TEST_KERNEL"):
        return Path(unpacked)
    if not shutil.which("apt-get"):
        pytest.skip("downloading the kernel needs apt-get; set PLASMA_TEST_KERNEL instead")
    packages = Packages(work / "apt", print)
    packages.download(["linux-image-amd64"])
    packages.unpack(["linux-image-amd64"], work / "kernel")
    return work / "kernel"


def emulated_machine(
    kernel: Path,
    shared: Path,
    script: str,
    *,
    modules: Iterable[str] = (),
    nic: str = "none",
    devices: Iterable[str] = (),
) -> ManagedProcess:
    """Return a machine that runs a shell script and then powers off. It has the directory ``shared`` at /shared."""
    qemu, busybox = qemu_or_skip(), Path(shutil.which("busybox") or pytest.skip("busybox is missing"))
    libraries = [Path(module.__file__).resolve().parent.parent for module in (plasmacloud, msgspec)]
    exported = [sys.prefix, *libraries, "/etc/alternatives", "/usr"]
    options = "ro,version=9p2000.L,msize=512000,cache=loose"
    mounts = "\n".join(f"mkdir -p {path}; mount -t 9p -o {options} dir{n} {path}" for n, path in enumerate(exported))
    init = _INIT.format(mounts=mounts, script=script, source=libraries[0])
    files = {"init": init.encode(), "busybox": busybox.read_bytes()}
    files |= _libraries(Path("/"), busybox)
    ordered = load_order(kernel, [*_MODULES, *modules]).values()
    files |= {f"modules/{number:02}.ko": module for number, module in enumerate(ordered)}
    directories = ["proc", "sys", "dev", "run", "tmp", "shared", "applets"]
    links = {"bin": "usr/bin", "sbin": "usr/sbin", "var/run": "/run"}
    (shared / "initrd").write_bytes(cpio_archive(files, links, directories))
    argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-display", "none", "-serial", "stdio", "-m", "1536"]
    argv += ["-accel", "tcg", "-cpu", "max,la57=off", "-nic", nic, "-no-reboot", "-initrd", str(shared / "initrd")]
    argv += ["-kernel", str(find_file(kernel, ["boot"], "vmlinuz*"))]
    argv += ["-append", "console=ttyS0 quiet mitigations=off no_timer_check panic=-1 intel_iommu=on", *devices]
    argv += ["-virtfs", f"local,path={shared},mount_tag=shared,security_model=none"]
    for number, path in enumerate(exported):
        argv += ["-virtfs", f"local,path={path},mount_tag=dir{number},security_model=none,readonly=on"]
    return ManagedProcess("machine", argv, log_path=shared / "machine.log", env=qemu.full_environment())
