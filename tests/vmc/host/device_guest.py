"""A Linux guest for the tests of devices: Debian's kernel with many drivers, the QEMU guest agent, and a shell.

It exists as a disk for the BIOS, and as a CD that passes Secure Boot through Debian's signed shim and GRUB.
"""

import fcntl
import hashlib
import io
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pycdlib

from plasmacloud.guests.linux.boot_area import make_boot_area
from plasmacloud.guests.linux.initrd import find_file, make_initrd
from plasmacloud.guests.linux.packages import Packages
from plasmacloud.guests.linux.recipes import BOOT_OFFSET, Recipe
from support.wait import DEADLINE_S

MEMORY_MIB = 256
READY = "the guest is ready"

_PACKAGES = ("linux-image-amd64", "busybox-static", "qemu-guest-agent", "shim-signed", "grub-efi-amd64-signed")
_RECIPE = Recipe(
    name="linux-devices",
    init=f"""#!/bin/busybox sh
/bin/busybox --install -s /bin
mkdir -p /sys /sbin /mnt /var/run
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
for module in /modules/*; do insmod "$module" 2>/dev/null; done
printf '#!/bin/sh\\necho the agent shuts down >/dev/console; sleep 0.2; poweroff -f\\n' >/sbin/shutdown
chmod +x /sbin/shutdown; ln -s /bin/busybox /sbin/hwclock
until [ -e /dev/vport*p1 ]; do sleep 0.1; done
qemu-ga --daemonize --path /dev/vport*p1
stty -echo
echo {READY}
while true; do PS1= sh; done
""",
    modules=(
        *("virtio_pci", "virtio_blk", "virtio_net", "virtio_console", "ahci", "crct10dif_generic", "sd_mod", "sr_mod"),
        *("e1000", "i6300esb", "efivarfs", "crc32c_generic", "ext4", "virtio_scsi", "virtio_rng", "virtio_balloon"),
    ),
    programs=("qemu-ga",),
)
_ARGUMENTS = " ".join(_RECIPE.kernel_arguments).replace(",load_system_certificate_list", "")
"""Under Secure Boot, the kernel needs its certificates to load modules."""


def ensure_images() -> tuple[Path, Path]:
    """Return the disk and the CD, after building them if they are not cached. Raises `ConfigError`."""
    key = hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:16]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "plasmacloud", "guests")
    cache.mkdir(parents=True, exist_ok=True)
    entry = cache / f"{_RECIPE.name}-{key}"
    with (cache / f"{_RECIPE.name}.lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not entry.exists():
            with tempfile.TemporaryDirectory(dir=cache) as work:
                _build(Path(work)).rename(entry)
    return entry / "disk.raw", entry / "installer.iso"


def _build(work: Path) -> Path:
    root, output = work / "root", work / "output"
    output.mkdir()
    packages = Packages(work / "apt", print)
    packages.download(_PACKAGES)
    packages.unpack(_PACKAGES, root)
    kernel = find_file(root, ("boot", "usr/lib/modules/*"), "vmlinuz*").read_bytes()
    initrd = make_initrd(_RECIPE, root)
    code, data = make_boot_area(_RECIPE.loader, kernel, initrd, _ARGUMENTS, MEMORY_MIB << 20)
    (output / "disk.raw").write_bytes((code.ljust(510, b"\0") + b"\x55\xaa").ljust(BOOT_OFFSET, b"\0") + data)

    esp = work / "esp"
    (esp / "EFI/BOOT").mkdir(parents=True)
    (esp / "EFI/debian").mkdir()
    shutil.copy(root / "usr/lib/shim/shimx64.efi.signed", esp / "EFI/BOOT/BOOTX64.EFI")
    shutil.copy(root / "usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed", esp / "EFI/BOOT/grubx64.efi")
    (esp / "vmlinuz").write_bytes(kernel)
    (esp / "initrd").write_bytes(initrd)
    menu = f"linux /vmlinuz {_ARGUMENTS}\ninitrd /initrd\nboot\n"
    (esp / "EFI/debian/grub.cfg").write_text(menu)
    system = work / "system.img"
    subprocess.run(
        ["mformat", "-C", "-T", "65000", "-h", "1", "-s", "50", "-i", system], check=True, timeout=DEADLINE_S
    )
    subprocess.run(["mcopy", "-s", "-i", system, *esp.iterdir(), "::"], check=True, timeout=DEADLINE_S)

    iso = pycdlib.PyCdlib()
    iso.new(interchange_level=3, rock_ridge="1.09")
    for name in ("EFI", "EFI/debian"):
        iso.add_directory(f"/{name.upper()}", rr_name=Path(name).name)
    files = {
        "system.img": system.read_bytes(),
        "vmlinuz": kernel,
        "initrd": initrd,
        "EFI/debian/grub.cfg": menu.encode(),
    }
    for name, content in files.items():
        path = f"/{name.upper()}{'' if '.' in name else '.'};1"
        iso.add_fp(io.BytesIO(content), len(content), path, rr_name=Path(name).name)
    iso.add_eltorito("/SYSTEM.IMG;1", "/BOOT.CAT;1", rr_bootcatname="boot.cat", platform_id=0xEF, efi=True)
    iso.write(str(output / "installer.iso"))
    iso.close()
    return output
