"""Confines each guest's QEMU, so that a guest that breaks out of it gains as little as possible.

- QEMU runs under a user ID of its own, without capabilities. A VM's files belong to that user and are private.
- Landlock limits it to system files and to the directory ``vms``, which it cannot list.
- QEMU's seccomp filter denies starting programs, changing privileges, and obsolete system calls.

All guests share one group, which lets them enter the data directory and create their sockets in ``vms``. That directory
is sticky, so no guest can remove or replace another's files. TAP interfaces and vhost-net are passed as open
descriptors. A guest with PCI passthrough also gets the files of its IOMMU groups, and may lock its memory.

A mechanism that the machine cannot provide is left out, and `GuestSandbox.gaps` says why.

A guest's user ID is derived from its VM's name and UUID, in a range above 0x70000000 that distributions leave unused.
It needs no entry in /etc/passwd.
"""

import contextlib
import glob
import os
import re
import stat
import subprocess
import zlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.vmc.host.guest_files import CREDENTIALS
from plasmacloud.vmc.host.qemu import migration_ca
from plasmacloud.vmc.host.qemu.user_net import filter_user_networks
from plasmacloud.vmc.qemu_programs import GUEST_GROUP, Qemu
from plasmacloud.vmc.sandbox import can_become, landlock_version, open_tap, open_vhost, sandbox_command

if TYPE_CHECKING:
    from plasmacloud.vmc.host.qemu.monitor import GuestMonitor
    from plasmacloud.vmc.host.qemu.nic_options import TapMode

SECCOMP: Final = ("-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny")

_USERS: Final = range(GUEST_GROUP + 1, 0x7FFE_0000)
_KVM: Final = Path("/dev/kvm")
_VFIO: Final = "/dev/vfio/vfio"
_DEVICE_MEMORY_MIB: Final = 1024
"""VFIO also locks firmware and video memory."""
_FIRST_TAP_FD: Final = 700
_FIRST_VHOST_FD: Final = 800
_PROBE_S: Final = 20.0
_STEM: Final = re.compile(r".*-[0-9a-f]{8}(?=\.|$)")
_TAP: Final = re.compile(
    r"(?P<netdev>tap,id=[^,]+),ifname=(?P<name>[^,]+),script=no,downscript=no"
    r"(?P<no_header>,vnet_hdr=off)?(,queues=(?P<queues>\d+))?(?P<vhost>,vhost=on)?"
)
_RESOLVER: Final = ("/etc/resolv.conf", "/etc/hosts", "/etc/nsswitch.conf", "/etc/host.conf", "/etc/gai.conf")
_RESOLVER_DIRECTORIES: Final = ("/run/systemd/resolve", "/run/NetworkManager", "/run/resolvconf")


def guest_user(name: str) -> int:
    """Return the user ID of the VM that a file name or `data_dir.file_stem` belongs to."""
    stem = _STEM.match(name)
    return _USERS[zlib.crc32((stem[0] if stem else name).encode()) % len(_USERS)]


def give_to_guest(file: Path) -> None:
    """Make a file or socket in ``vms`` private to the VM that it is named after. Raises `OSError`."""
    if file.parent.stat().st_gid == GUEST_GROUP and not file.is_symlink():
        os.chown(file, guest_user(file.name), GUEST_GROUP, follow_symlinks=False)
        file.chmod(0o700 if file.is_dir() else 0o600)


async def pass_tap(monitor: "GuestMonitor", name: str, mode: "TapMode") -> dict[str, str]:
    """Open a TAP interface for a running QEMU, and return the descriptors as arguments for `netdev_add`.

    Raises `OSError` or `MonitorError`.
    """

    async def send(descriptor: int, label: str) -> str:
        try:
            monitor.send_descriptor(descriptor)
            await monitor.execute("getfd", {"fdname": label})
        finally:
            os.close(descriptor)
        return label

    taps, vhosts = [], []
    for queue in range(mode.queues):
        tap = open_tap(name, vnet_header=mode.offloads, multiqueue=mode.queues > 1)
        taps.append(await send(tap, f"{name}-{queue}"))
        if mode.vhost:
            vhosts.append(await send(open_vhost(), f"{name}-vhost{queue}"))
    return _descriptor_options(taps, vhosts)


def _descriptor_options(taps: Sequence[object], vhosts: Sequence[object]) -> dict[str, str]:
    """Return the options of a ``tap`` netdev that name the descriptors of its queues."""
    plural = "s" if len(taps) > 1 else ""
    options = {f"fd{plural}": taps, f"vhostfd{plural}": vhosts}
    return {option: ":".join(map(str, descriptors)) for option, descriptors in options.items() if descriptors}


class GuestSandbox:
    """Wraps the command lines of programs that are started in the data directory ``directory``."""

    def __init__(self, qemu: Qemu, directory: Path, accelerator: str) -> None:
        self._qemu = qemu
        self._directory = directory
        self._kvm = accelerator == "kvm"
        self._shares_user = self._why_no_user()
        self._seccomp = self._has_seccomp()

    def _has_seccomp(self) -> bool:
        """Return whether this build of QEMU has a seccomp filter."""
        argv = [str(self._qemu.system), *SECCOMP, "-version"]
        try:
            done = subprocess.run(argv, env=self._qemu.full_environment(), capture_output=True, timeout=_PROBE_S)
        except (OSError, subprocess.SubprocessError):
            return True  # QEMU's own error is then reported for the VM.
        return done.returncode == 0

    @property
    def own_users(self) -> bool:
        """Whether each VM runs under a user ID of its own."""
        return not self._shares_user

    def gaps(self) -> list[str]:
        """Describe each mechanism that this machine cannot provide."""
        gaps = [f"guests do not get their own user IDs, because {self._shares_user}"] if self._shares_user else []
        gaps += [] if landlock_version() else ["the kernel has no Landlock, which would limit their file access"]
        return gaps + ([] if self._seccomp else [f"{self._qemu} was built without seccomp"])

    def guest(
        self, stem: str, argv: Sequence[str], groups: Sequence[Path] = (), memory_mib: int = 0
    ) -> tuple[str, ...]:
        """Return the confined form of QEMU's command line, and give the VM its files. Raises `ConfigError`."""
        words = [*argv, *(SECCOMP if self._seccomp else ())]
        taps: list[tuple[int, str, bool]] = []
        vhosts: list[int] = []
        for index, word in enumerate(argv):
            if argv[index - 1] == "-netdev" and (tap := _TAP.match(word)):
                queues = range(len(taps), len(taps) + int(tap["queues"] or 1))
                tap_fds = [_FIRST_TAP_FD + queue for queue in queues]
                vhost_fds = [_FIRST_VHOST_FD + queue for queue in queues if tap["vhost"]]
                taps += [(number, tap["name"], not tap["no_header"]) for number in tap_fds]
                vhosts += vhost_fds
                options = map("=".join, _descriptor_options(tap_fds, vhost_fds).items())
                words[index] = ",".join([tap["netdev"], *options]) + word[tap.end() :]
        words, pairs = filter_user_networks(words)
        memory_files = ((migration_ca.DESCRIPTOR, migration_ca.NAME),)
        return self._wrap(stem, words, tuple(taps), pairs, tuple(vhosts), memory_files, groups, memory_mib)

    def helper(self, stem: str, argv: Sequence[str]) -> tuple[str, ...]:
        """Return the command line of a program that serves one VM, such as swtpm. Raises `ConfigError`."""
        return self._wrap(stem, argv, ())

    def _wrap(
        self,
        stem: str,
        argv: Sequence[str],
        taps: tuple[tuple[int, str, bool], ...],
        pairs: tuple[tuple[int, bytes], ...] = (),
        vhosts: tuple[int, ...] = (),
        memory_files: tuple[tuple[int, str], ...] = (),
        groups: Sequence[Path] = (),
        memory_mib: int = 0,
    ) -> tuple[str, ...]:
        vms = self._directory / "vms"
        (self._directory / CREDENTIALS).mkdir(mode=0o700, exist_ok=True)  # Landlock needs it to exist at the start.
        read = (*self._qemu.own_files, str(self._directory / CREDENTIALS), *_RESOLVER, *_RESOLVER_DIRECTORIES)
        user: tuple[int, ...] = ()
        if not self._shares_user:
            with reported_as(ConfigError, f"cannot give the VM its files in {vms}"):
                if vms.stat().st_gid != GUEST_GROUP:
                    _make_private([*self._directory.iterdir(), *vms.iterdir()])
                _share(self._directory, 0o710)
                _share(vms, 0o1730)
                for file in vms.glob(f"{glob.escape(stem)}.*"):
                    with contextlib.suppress(FileNotFoundError):  # It belonged to a generation that has just ended.
                        if file.suffix not in (".tap", ".port"):  # The agent and the switch rely on these.
                            give_to_guest(file)
                for group in groups:
                    os.chown(group, guest_user(stem), GUEST_GROUP)
                    group.chmod(0o600)
            kvm_group = _KVM.stat().st_gid if self._kvm else 0
            user = (guest_user(stem), GUEST_GROUP, *([kvm_group] if kvm_group else []))
            read += ("/etc",)  # A rule for resolv.conf alone ends when the file is replaced. Keys are private to root.
        write = (str(vms), *([str(_KVM)] if self._kvm else []), *map(str, groups), *([_VFIO] if groups else []))
        return tuple(
            sandbox_command(
                tuple(argv),
                read=read,
                write=write,
                user=user,
                taps=taps,
                vhosts=vhosts,
                pairs=pairs,
                memory_files=memory_files,
                locked_bytes=len(groups) * (memory_mib + _DEVICE_MEMORY_MIB) << 20,  # Each group may be charged for it.
            )
        )

    def _why_no_user(self) -> str:
        if not (can_become(_USERS[0]) and can_become(_USERS[-1])):
            return "the host does not run as root, or runs in a container with few user IDs"
        if private := _first_private(path for path in map(Path, self._qemu.own_files) if not path.is_dir()):
            return f"QEMU is installed below {private}, which other users cannot enter"
        if self._kvm and not _open_to_users(_KVM):
            return f"only root may open {_KVM}; give it to a group such as kvm, with mode 0660"
        return ""


def _make_private(files: Iterable[Path]) -> None:
    """Take away the read access that release 0.2.0, which relied on the directory's mode, gave to other users."""
    for file in files:
        with contextlib.suppress(FileNotFoundError):
            if stat.S_ISREG(file.lstat().st_mode):
                file.chmod(0o600)


def _share(directory: Path, mode: int) -> None:
    os.chown(directory, -1, GUEST_GROUP)
    directory.chmod(mode)


def _first_private(programs: Iterable[Path]) -> Path | None:
    """Return the first of the programs, or of the directories above them, that other users cannot use."""
    paths = (path for program in programs for path in (*reversed(program.parents), program))
    return next((path for path in paths if not path.stat().st_mode & stat.S_IXOTH), None)


def _open_to_users(device: Path) -> bool:
    try:
        status = device.stat()
    except OSError:
        return False
    return status.st_mode & 0o006 == 0o006 or (status.st_gid != 0 and status.st_mode & 0o060 == 0o060)
