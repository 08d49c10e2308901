"""The ticker under QEMU: it resumes after a crash, detects a second instance, and obeys the power button."""

import subprocess
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.guests import ticker
from plasmacloud.guests.ticker import Tick, find_flaws, read_disk, read_log
from plasmacloud.vmc.qemu_programs import find_qemu
from support.wait import DEADLINE_S, wait_until


class Guest:
    """A VM that runs the ticker on a disk."""

    def __init__(self, disk: Path, console: Path, machine: str = "pc") -> None:
        try:
            qemu = find_qemu()
        except ConfigError as error:
            pytest.skip(str(error))
        self.disk, self.console = disk, console
        drive = f"driver=raw,node-name=disk,file.driver=file,file.locking=off,file.filename={disk}"
        argv = [qemu.system, *qemu.arguments, "-machine", machine, "-accel", "tcg", "-m", "4", "-nodefaults"]
        argv += ["-display", "none", "-blockdev", drive, "-device", "virtio-blk-pci,drive=disk"]
        argv += ["-serial", f"file:{console}", "-qmp", "stdio"]
        self.process = subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=qemu.full_environment()
        )

    def printed(self) -> list[str]:
        """Return the complete lines of the console."""
        return self.console.read_text().split("\n")[:-1] if self.console.exists() else []

    def ticks(self) -> list[Tick]:
        """Return the ticks that the guest has acknowledged."""
        boot = int(next(line for line in self.printed() if line.startswith("boot ")).split()[1], 16)
        return [Tick(int(line[1:], 16), boot) for line in self.printed() if line.startswith("T")]

    def execute(self, command: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(b'{"execute": "qmp_capabilities"} {"execute": "%s"}' % command.encode())
        self.process.stdin.flush()

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.fixture
def start(tmp_path):
    disk = tmp_path / "disk"
    disk.write_bytes(ticker.IMAGE)
    with disk.open("r+b") as file:
        file.truncate(ticker.DISK_BYTES)
    guests: list[Guest] = []

    def start(machine: str = "pc") -> Guest:
        guests.append(Guest(disk, tmp_path / f"console{len(guests)}", machine))
        return guests[-1]

    yield start
    for guest in guests:
        guest.kill()


@pytest.mark.parametrize("machine", ["pc", "q35"])
def test_a_killed_ticker_resumes_with_every_acknowledged_tick(start, machine):
    first = start(machine)
    wait_until(lambda: "T00000005" in " ".join(first.printed()))
    assert find_flaws(read_disk(first.disk)) == ()
    first.kill()
    acknowledged = first.ticks()

    second = start(machine)
    wait_until(lambda: len(second.printed()) > 3)
    second.kill()
    log = read_log(second.disk.read_bytes())
    assert second.printed()[0].strip() == "boot 00000002"
    assert second.ticks()[0].counter in (acknowledged[-1].counter + 1, acknowledged[-1].counter + 2)
    assert find_flaws(log, acknowledged + second.ticks()) == ()


def test_two_concurrent_instances_are_detected_on_the_disk(start):
    copies = [start(), start()]
    wait_until(lambda: any("second copy at" in line for guest in copies for line in guest.printed()))
    wait_until(lambda: any("another copy had written" in flaw for flaw in find_flaws(read_disk(copies[0].disk))))


@pytest.mark.parametrize("machine", ["pc", "q35"])
def test_the_power_button_stops_the_ticker_between_ticks(start, machine):
    guest = start(machine)
    wait_until(lambda: len(guest.printed()) > 1)
    guest.execute("system_powerdown")
    assert guest.process.wait(DEADLINE_S) == 0
    log = read_disk(guest.disk)
    assert log.state == log.ring[-1]


def test_the_ticker_refuses_to_resume_from_a_damaged_state(start, tmp_path):
    with (tmp_path / "disk").open("r+b") as disk:
        disk.seek(512)
        disk.write(b"TICK\1\0\0\0")
    guest = start()
    wait_until(lambda: len(guest.printed()) > 1)
    assert all(line.startswith("damaged state") for line in guest.printed())
    assert read_disk(guest.disk).ring == ()
