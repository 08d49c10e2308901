"""A host's data directory: its layout and its lock.

::

    lock                    held by the keeper, and by every QEMU that it started
    keeper.sock             the keeper's control socket
    incarnation             the ID of the most recent keeper
    last-run                until when that keeper ran; see `keeper.last_run`
    next-keeper.log         output of a new keeper version's dry run
    agent.log               the agent's output other than its log, such as a crash traceback
    switch.log              the same for the switch
    switch.sock             the virtual switch's control socket
    traffic.sock            the virtual switch's traffic counters
    switch.lock             held by the switch
    gateway.log             output of the VM networks' gateways
    accelerator.json        the accelerator that was verified, and during which boot
    cpu-models.json         the CPU models that this host provides
    drive-users.json        the project that last had each passed-through drive
    guest-ca.pem            the certificate and key of the CA that certifies this host's guests
    vms/VM-UUID.console     the guest's serial console log
    vms/VM-UUID.tap         the name of the VM's TAP interface
    vms/VM-UUID.gN.log      QEMU's output
    vms/VM-UUID.gN.qmp      a QMP monitor for an operator
    vms/VM-UUID.gN.ctl      the agent's monitor
    vms/VM-UUID.gN.tty      the socket of the guest's serial port
    vms/VM-UUID.gN.nic      the guest's end of its link to the switch
    vms/VM-UUID.gN.port     the switch's end
    vms/VM-UUID.gN.vnc      the VNC server of a guest with a screen
    vms/gateway@NET.*       a gateway's link and control sockets
    vms/VM-UUID.gN.seed     the cloud-init seed disk
    vms/VM-UUID.gN.acpi     the ACPI table for named NICs

A Unix socket path is limited to 107 bytes. So sockets are addressed through a file descriptor
of the directory, and QEMU is started in it.
"""

import fcntl
import os
import time
from pathlib import Path

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.file_worker import FileWorker
from plasmacloud.vmc.qemu_programs import GUEST_GROUP

_POLL_S = 0.02


class DataDir:
    """An open data directory, created with mode 0700 if it is missing. Raises `ConfigError`."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self.worker = FileWorker()
        """Makes the changes that running guests must not wait for."""
        with reported_as(ConfigError, f"cannot use the data directory {self.path}"):
            # An agent must be able to restart on a disk that accepts no writes.
            if not self.vms.is_dir():
                self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
                self.vms.mkdir(mode=0o700, exist_ok=True)
            mode = self.path.stat().st_mode & 0o7777
            if mode != (private := mode & _guests_may_enter(self.path) | 0o700):
                self.path.chmod(private)
            self._fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    @property
    def vms(self) -> Path:
        """The directory of the VMs' files."""
        return self.path / "vms"

    def socket_path(self, name: str) -> str:
        """Return a short path for a socket in this directory, valid in this process."""
        return f"/proc/self/fd/{self._fd}/{name}"

    def lock(self, timeout_s: float) -> int:
        """Lock the directory and return the descriptor that holds the lock.

        Every QEMU inherits it, so acquiring the lock proves that all guests of the previous keeper have exited. Raises
        `ConfigError` if it is still held after ``timeout_s`` seconds.
        """
        lock = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    holder = os.pread(lock, 20, 0).decode(errors="replace").strip() or "unknown"
                    os.close(lock)
                    raise ConfigError(
                        f"{self.path} is in use by a running host (keeper: process {holder})",
                        hint="give each host its own data directory; if that process is gone, its QEMU still runs",
                    ) from None
                time.sleep(_POLL_S)
        os.truncate(lock, 0)
        os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
        return lock

    def exchange_incarnation(self, incarnation: str) -> str:
        """Record the new keeper incarnation and return the previous one, or "". Requires the lock."""
        file = self.path / "incarnation"
        before = file.read_text().strip() if file.exists() else ""
        new = file.with_suffix(".new")
        new.write_text(incarnation)
        new.replace(file)
        return before

    def clear(self) -> None:
        """Remove files left by a previous incarnation, except console logs. Requires the lock."""
        left = [
            file
            for kind in ("qmp", "ctl", "tty", "nic", "port", "gate", "vnc", "png", "log", "seed", "acpi")
            for file in self.vms.glob(f"*.{kind}")
        ]
        for file in (
            self.path / "keeper.sock",
            self.path / "agent.log",
            self.path / "switch.log",
            self.path / "gateway.log",
            *left,
        ):
            file.unlink(missing_ok=True)


def _guests_may_enter(path: Path) -> int:
    """Return the permission bit that `qemu.confinement` has given to the guests' group, or 0."""
    return 0o010 if path.stat().st_gid == GUEST_GROUP else 0


def file_stem(vm: str, uuid: str) -> str:
    """Return the stem of a VM's files. It differs for a later VM with the same name."""
    return f"{vm}-{uuid[:8]}"


def run_stem(vm: str, uuid: str, generation: int) -> str:
    """Return the stem of the files of one QEMU process."""
    return f"{file_stem(vm, uuid)}.g{generation}"
