"""Runs shell commands in the guests of `device_guest`, including those that use the TPM and UEFI variables."""

import contextlib
import re
import socket

import pytest
from device_guest import READY
from host_rig import HostCluster

from support.wait import DEADLINE_S, wait_until

BOOT_S = 4 * DEADLINE_S


class ShellCluster(HostCluster):
    """A cluster whose guests have a shell on their serial console."""

    _commands = 0

    def console(self, vm: str) -> str:
        """Return the VM's output on all hosts."""
        return "".join(file.read_text(errors="replace") for file in self.directory.glob(f"h?/vms/{vm}-*.console"))

    def wait_for_boot(self, vm: str, count: int) -> None:
        wait_until(lambda: self.console(vm).count(READY) >= count, f"{vm} has booted {count} times", timeout=BOOT_S)

    def connect(self, vm: str, suffix: str) -> socket.socket:
        """Connect to one of the sockets of the VM's QEMU."""
        shown, connection = self.show(vm), socket.socket(socket.AF_UNIX)
        (path,) = self.directory.glob(f"{shown['host']}/vms/{vm}-*.g{shown['generation']}.{suffix}")
        with contextlib.chdir(path.parent):
            connection.connect(path.name)
        return connection

    def type(self, vm: str, line: str) -> None:
        with self.connect(vm, "tty") as serial:
            serial.settimeout(DEADLINE_S)
            serial.sendall(f"echo typed; {line}\n".encode())
            received = b""
            while b"typed" not in received:  # QEMU drops the input that it has not read when the socket closes.
                received += serial.recv(1024) or pytest.fail(f"{vm} has ended")

    def shell(self, vm: str, command: str) -> str:
        """Run a command in the guest, and return its output. It must succeed."""
        self._commands += 1
        self.type(vm, f"echo begin-{self._commands}; {command}; echo end-{self._commands} $?")
        pattern = re.compile(rf"begin-{self._commands}\s(.*)end-{self._commands} (\d+)\s", re.DOTALL)
        found = wait_until(lambda: pattern.search(self.console(vm)), f"`{command}` ends")
        assert found[2] == "0", (command, found[1])
        return found[1].strip()

    def disk(self, vm: str, serial: str) -> str:
        """Wait until the guest has a virtio disk, and return its device."""
        look = f"until found=$(grep -lx {serial} /sys/block/vd*/serial); do sleep 0.2; done; echo $found"
        return "/dev/" + self.shell(vm, look).split("/")[-2]


def tpm(command: int, handles: str, parameters: str) -> str:
    """Return a shell command that sends a TPM 2.0 command with an empty password, and prints the response."""
    body = f"{command:08x}{handles}00000009400000090000000000{parameters}"
    request = f"8002{len(body) // 2 + 6:08x}{body}"
    return (
        f"echo {request} | xxd -r -p >/request; (dd if=/request >&3; dd count=1 <&3) 2>/dev/null 3<>/dev/tpm0 | xxd -p"
    )


OWNER, INDEX = "40000001", "01500001"
DEFINE_INDEX = tpm(0x12A, OWNER, f"0000000e{INDEX}000b0002000200000004")
READ_INDEX = tpm(0x14E, OWNER + INDEX, "00040000")
VARIABLE = "/mnt/Plasma-cfc8fc79-be2e-4ddc-97f0-9f98bfe298a0"  # Linux leaves this vendor's variables writable.
SECURE_BOOT = "/mnt/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c"
