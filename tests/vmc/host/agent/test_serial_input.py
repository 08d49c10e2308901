"""Input reaches a guest's serial port in full, even if QEMU reads it late."""

import asyncio
import os
import signal

import pytest
from host_rig import qemu_or_skip

from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.host.agent import serial_input
from plasmacloud.vmc.host.agent.serial_input import SerialInput
from support.wait import wait_until_async

ECHO = bytes.fromhex(
    "baf803 b03e ee"  # mov dx, 0x3f8; mov al, '>'; out dx, al
    "bafd03 ec a801 74f8"  # again: mov dx, 0x3fd; in al, dx; test al, 1; jz again
    "baf803 ec ee ebf1"  # mov dx, 0x3f8; in al, dx; out dx, al; jmp again
)


@pytest.fixture
def guest(tmp_path, monkeypatch):
    """Run a boot sector that echoes its serial port to the file ``output``, in the current directory."""
    qemu = qemu_or_skip()
    monkeypatch.chdir(tmp_path)  # The path of a socket must be short.
    (tmp_path / "disk").write_bytes(ECHO.ljust(510, b"\0") + b"\x55\xaa")
    (tmp_path / "output").touch()
    argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-display", "none", "-drive", "file=disk,format=raw"]
    argv += ["-chardev", "socket,id=serial,path=tty,server=on,wait=off,logfile=output", "-serial", "chardev:serial"]
    process = ManagedProcess("qemu", argv, log_path=tmp_path / "qemu.log", env={**os.environ, **qemu.environment})
    process.start()
    try:
        asyncio.run(wait_until_async(lambda: (tmp_path / "output").read_bytes() == b">"))
        yield process
    finally:
        process.kill()


def test_input_survives_a_stall_of_qemu(guest, tmp_path):
    text = b"0123456789" * 20

    async def work():
        port = SerialInput("tty")
        guest.signal(signal.SIGSTOP)
        await port.type(text)
        await asyncio.sleep(3 * serial_input._IDLE_S)
        guest.signal(signal.SIGCONT)
        await wait_until_async(lambda: (tmp_path / "output").read_bytes() == b">" + text)
        await wait_until_async(lambda: not port.in_use)

    asyncio.run(work())


def test_the_socket_is_closed_if_the_input_is_never_read(guest, monkeypatch):
    async def work():
        port = SerialInput("tty")
        guest.signal(signal.SIGSTOP)
        await port.type(b"unread")
        monkeypatch.setattr(serial_input, "_STALLED_S", 1.0)
        assert port.in_use
        await wait_until_async(lambda: not port.in_use)

    asyncio.run(work())
