"""Three systemd-nspawn machines, and the switches between them.

This module runs as process 1 of private network, mount and PID namespaces, so the kernel removes every machine, mount
and interface when it exits. That network namespace has no route out, and plays the world outside the cluster.
"""

import fcntl
import os
import select
import shutil
import signal
import struct
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from tools.package.programs import run

from plasmacloud.base.errors import PlasmaError
from plasmacloud.common.network_model.interfaces import switch_off_offloads

T = TypeVar("T")
POOL = "/var/lib/plasma/pool"
UPSTREAM_ROUTER = "192.0.2.1"
REMOTE_SERVER = "198.51.100.1"
"""An address that VMs reach only through the upstream router."""
_SWITCHES = ("management", "tunnels", "uplink")
_REBOOT_STATUS = 133
_EXT4_SHUTDOWN, _WITHOUT_FLUSH = 0x8004587D, 2


class Failed(PlasmaError):
    """The product did not do what the manual says."""


def wait_for(what: str, probe: Callable[[], T | None], within_s: float = 180.0, every_s: float = 2.0) -> T:
    """Return the first true result of ``probe``. A `Failed` counts as false until the deadline."""
    deadline, problem = time.monotonic() + within_s, ""
    while time.monotonic() < deadline:
        try:
            if result := probe():
                return result
        except Failed as error:
            problem = f"; last: {error}"
        time.sleep(every_s)
    raise Failed(f"waited {within_s:.0f} s for {what}{problem}")


def _kill_command(nsenter: subprocess.Popen[bytes]) -> None:
    """Kill nsenter and its command. This process inherits the command, whose zombie would block the machine's exit."""

    def reaped() -> bool:
        try:
            os.waitpid(-nsenter.pid, os.WNOHANG)
        except ChildProcessError:
            return True
        return False

    os.killpg(nsenter.pid, signal.SIGKILL)
    nsenter.wait(30)
    wait_for("a killed command to exit", reaped, 30, 0.05)


def create_switches() -> None:
    """Create the three bridges, and the outside's addresses on the uplink."""
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "set", "lo", "up")
    for number, switch in enumerate(_SWITCHES):
        run("ip", "link", "add", switch, "address", f"02:00:00:00:{number:02x}:fe", "up", "type", "bridge")
    switch_off_offloads("uplink")  # A real cable delivers complete checksums, and no packet above the MTU.
    run("ip", "address", "add", f"{UPSTREAM_ROUTER}/24", "dev", "uplink")
    run("ip", "address", "add", f"{REMOTE_SERVER}/32", "dev", "lo")


class Machine:
    """A machine with three NICs, a drive for the pool, and the folder ``share`` mounted at /mnt/nas.

    Its disks are kept in ``directory``, as changes to ``base``. ``cgroups`` are those in which it may create its own.
    """

    def __init__(self, number: int, directory: Path, base: Path, share: Path, cgroups: Sequence[Path]) -> None:
        self.number, self.name, self.address = number, f"n{number}", f"10.0.0.{number}"
        self._directory, self._base, self._share, self._cgroups = directory / self.name, base, share, cgroups
        self._root = self._directory / "root"
        self._nspawn: subprocess.Popen[bytes] | None = None
        self._init = 0

    def power_on(self) -> None:
        """Boot, with new interfaces as after a real reboot, and wait until systemd has finished."""
        self._mount_disks()
        self._connect()
        groups = [cgroup / f"{self.name}-{time.monotonic_ns()}" for cgroup in self._cgroups]

        def enter_cgroups() -> None:
            for group in groups:
                group.mkdir(parents=True)
                (group / "cgroup.procs").write_text("0")

        with (self._directory / "console.log").open("ab") as console:
            self._nspawn = subprocess.Popen(
                [
                    *("systemd-nspawn", "--boot", "--quiet", "--register=no", "--keep-unit", "--console=read-only"),
                    *("--resolv-conf=off", "--timezone=off", "--link-journal=no", "--capability=CAP_NET_ADMIN"),
                    *(f"--machine={self.name}", f"--directory={self._root}", f"--bind={self._share}:/mnt/nas"),
                    *(
                        f"--bind={self._directory / 'drives'}:/drives",
                        f"--network-namespace-path=/run/netns/{self.name}",
                    ),
                ],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                env=os.environ | {"SYSTEMD_NSPAWN_API_VFS_WRITABLE": "network"},  # For its own sysctls in net/.
                preexec_fn=enter_cgroups,
                start_new_session=True,
            )
        self._init = wait_for(f"systemd on {self.name}; see {console.name}", self._find_init, 30, 0.2)
        state = "systemctl is-system-running --wait || true"
        wait_for(f"{self.name} to boot", lambda: self.read(state).strip() in ("running", "degraded"), every_s=0.5)

    def reboot(self) -> None:
        """Reboot as an operator does."""
        self.run("systemctl reboot", check=False)  # The shutdown may kill the command.
        if (status := self._wait_until_off()) != _REBOOT_STATUS:
            raise Failed(f"{self.name} did not reboot; systemd-nspawn exited with status {status}")
        self.power_on()

    def cut_power(self) -> None:
        """Kill every process at once. Unlike in a real power cut, unsynced writes survive."""
        os.kill(self._init, signal.SIGKILL)
        self._wait_until_off()

    def replace(self) -> None:
        """Replace the machine, which is off, with a new one."""
        for mount in (self._root, *(self._directory / "drives").iterdir()):
            run("umount", "--lazy", mount)
        shutil.rmtree(self._directory)
        self.power_on()

    def break_drive(self, drive: str) -> None:
        """Make all further I/O on a drive fail."""
        mount = os.open(self._directory / "drives" / drive, os.O_RDONLY)
        try:
            fcntl.ioctl(mount, _EXT4_SHUTDOWN, struct.pack("I", _WITHOUT_FLUSH))
        finally:
            os.close(mount)

    def run(self, command: str, *, check: bool = True, within_s: float = 600.0) -> str:
        """Run a shell command as root, print it with its output, and return the output."""
        output = ""
        try:
            output = self.read(command, check=check, within_s=within_s)
        finally:
            self.show(command, output)
        return output

    def retry(self, command: str, expected: str = "", within_s: float = 240.0) -> str:
        """Repeat a command until it succeeds and its output contains ``expected``. Print only the last attempt."""

        def attempt() -> str:
            if expected not in (output := self.read(command)):
                raise Failed(output)
            return output or "\n"

        output = wait_for(f"`{command}` on {self.name}", attempt, within_s, every_s=3.0)
        self.show(command, output)
        return output

    def read(self, command: str, *, check: bool = True, within_s: float = 120.0) -> str:
        """Run a shell command as root without printing anything, and return its output."""
        with self._start(command) as process:
            try:
                output = process.communicate(timeout=within_s)[0].decode(errors="replace")
            except subprocess.TimeoutExpired:
                _kill_command(process)
                raise Failed(f"`{command}` on {self.name} took more than {within_s:.0f} s") from None
        if check and process.returncode:
            raise Failed(f"`{command}` on {self.name} exited with status {process.returncode}:\n{output}")
        return output

    def in_guest(self, vm: str, command: str, within_s: float = 60.0) -> str:
        """Type a command into a guest's serial console. Return its output, or raise `Failed` if it fails."""
        mark, seen = f"end-{time.monotonic_ns()}", ""
        with self._start(f"exec plasma vm console {vm} --last 0") as process:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write(f"echo BEGIN''; {command}; echo {mark}'':$?.\n".encode())
            process.stdin.flush()
            deadline = time.monotonic() + within_s
            while "." not in seen.partition(f"{mark}:")[2]:
                ready = select.select([process.stdout], [], [], max(0.0, deadline - time.monotonic()))[0]
                if not ready or not (data := os.read(process.stdout.fileno(), 65536)):
                    break
                seen += data.decode(errors="replace").replace("\r", "")
            _kill_command(process)
        output, _, status = seen.rpartition("BEGIN\n")[2].partition(f"{mark}:")
        if not status.startswith("0."):
            raise Failed(f"`{command}` in {vm} failed:\n{output}")
        print(f"{vm}# {command}\n{output}", flush=True)
        return output

    def show(self, command: str, output: str) -> None:
        """Print a command and its output as a terminal shows them."""
        print(f"{self.name}# {command}\n{output}".rstrip(), end="\n\n", flush=True)

    def _start(self, command: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            ["nsenter", "--target", str(self._init), "--all", "--root", "--wd", "bash", "-ec", f"cd; {command}"],
            env={"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "LANG": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def _find_init(self) -> int:
        assert self._nspawn is not None
        for status in Path("/proc").glob("[0-9]*/status"):
            try:
                text = status.read_text()
            except OSError:
                continue
            if text.startswith("Name:\tsystemd\n") and f"\nPPid:\t{self._nspawn.pid}\n" in text:
                return int(status.parent.name)
        return 0

    def _wait_until_off(self) -> int:
        nspawn = self._nspawn
        assert nspawn is not None
        wait_for(f"{self.name} to go down", lambda: nspawn.poll() is not None, 400, 0.2)
        for number in range(len(_SWITCHES)):
            run("ip", "link", "delete", f"{self.name}-{number}")
        run("ip", "netns", "delete", self.name)
        return nspawn.returncode

    def _mount_disks(self) -> None:
        if self._root.is_mount():
            return
        changes, work = self._directory / "changes", self._directory / "work"
        for folder in (self._root, changes, work):
            folder.mkdir(parents=True, exist_ok=True)
        run("mount", "-t", "overlay", "-o", f"lowerdir={self._base},upperdir={changes},workdir={work}", "-", self._root)
        (self._root / "etc/hostname").write_text(f"{self.name}\n")
        for drive in ("first", "spare"):
            image, mount = self._directory / f"{drive}.img", self._directory / "drives" / drive
            if not image.exists():
                mount.mkdir(parents=True)
                run("mkfs.ext4", "-q", image, "4G")
            run("mount", "-o", "loop,noinit_itable", image, mount)

    def _connect(self) -> None:
        inside = ("ip", "-netns", self.name)
        run("ip", "netns", "add", self.name)
        for number, switch in enumerate(_SWITCHES):
            nic = ("name", f"eth{number}", "address", f"02:00:00:00:{number:02x}:{self.number:02x}", "netns", self.name)
            run("ip", "link", "add", f"{self.name}-{number}", "up", "master", switch, "type", "veth", "peer", *nic)
        run(*inside, "address", "add", f"{self.address}/24", "dev", "eth0")
        for interface in ("lo", "eth0"):
            run(*inside, "link", "set", interface, "up")
