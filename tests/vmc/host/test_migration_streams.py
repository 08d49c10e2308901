"""With real QEMU and TLS: no cancellation or broken target harms a guest, and its changing memory arrives intact.

PLASMA_QEMU selects the version, and with it multifd or a single stream.
"""

import asyncio
import contextlib
import functools
import os
import random
import signal
from pathlib import Path

import pytest
from host_rig import qemu_or_skip

from plasmacloud.base import pki
from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.host.agent.migration_source import _begin, _cancel, _follow, must_pause
from plasmacloud.vmc.host.agent.migration_target import listen
from plasmacloud.vmc.host.agent.tls import MIGRATION_PRIORITY
from plasmacloud.vmc.host.qemu.migration_sockets import shut_down_sockets
from plasmacloud.vmc.host.qemu.monitor import connect
from plasmacloud.vmc.host.qemu.multifd import multifd_options, set_channels
from plasmacloud.vmc.tls_credentials import TlsCredentials, add_credentials
from support.wait import wait_until_async

pytestmark = pytest.mark.release("scenarios")

MEMORY_MIB = 2560
FAULTS = ["cancel"] * 50 + ["hang", "die", "refuse"] * 5


def memory_checker(memory_mib: int) -> bytes:
    """Return a boot sector that counts its sweeps in every page. It prints a dot per MiB, and ! for a wrong page."""
    end = ((memory_mib - 32) << 20).to_bytes(4, "little").hex()
    code = bytes.fromhex(
        "fa 0f 01 16 80 7c"  #            cli; lgdt [0x7c80]
        "0f 20 c0 0c 01 0f 22 c0"  #      enter protected mode
        "b8 08 00 8e d8"  #               mov ds, a segment of 4 GiB
        "ba f8 03 66 31 c9"  #            mov dx, 0x3f8; xor ecx, ecx
        "66 bb 00 00 00 01"  #            sweep: mov ebx, 16 MiB
        "67 66 39 0b 74 03 b0 21 ee"  #   page: cmp [ebx], ecx; je good; print !
        "67 66 ff 03"  #                  good: inc dword [ebx]
        "66 81 c3 00 10 00 00"  #         add ebx, 4096
        "66 f7 c3 ff ff 0f 00 75 e3"  #   test ebx, 0xfffff; jnz page
        "b0 2e ee"  #                     print a dot
        "66 be 00 00 08 00 66 4e 75 fc"  # a delay loop
        f"66 81 fb {end} 72 cd"  #        cmp ebx, end; jb page
        "66 41 eb c3"  #                  inc ecx; jmp sweep
    )
    table = bytes.fromhex("0f 00 80 7c 00 00 00 00  ff ff 00 00 00 93 cf 00")
    return (code.ljust(128, b"\0") + table).ljust(510, b"\0") + b"\x55\xaa"


@contextlib.contextmanager
def machine(name: str, *more: str):
    qemu = qemu_or_skip()
    Path(f"{name}.raw").write_bytes(memory_checker(MEMORY_MIB).ljust(1 << 20, b"\0"))
    Path(f"{name}.out").touch()
    argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-display", "none", "-machine", "pc-q35-7.2", *more]
    argv += ["-m", str(MEMORY_MIB), "-drive", f"file={name}.raw,format=raw,if=virtio", "-serial", f"file:{name}.out"]
    argv += ["-qmp", f"unix:{name},server=on,wait=off", *multifd_options(qemu.version, MEMORY_MIB)]
    process = ManagedProcess(name, argv, log_path=Path(f"{name}.log"), env=qemu.full_environment())
    process.start()
    try:
        yield process
    finally:
        process.kill()


async def verifies(name: str, mib: int) -> None:
    """Wait until the guest has checked this much more of its memory."""
    output = Path(f"{name}.out")
    goal = output.stat().st_size + mib
    while (size := output.stat().st_size) < goal:
        await wait_until_async(lambda: output.stat().st_size > size)
    assert b"!" not in output.read_bytes()


@pytest.mark.timeout(900)
def test_a_busy_guest_survives_aborted_migrations_and_then_arrives_intact(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    version, rng = qemu_or_skip().version, random.Random(1)
    channels = 4 if multifd_options(version, MEMORY_MIB) else 0
    pki.init_authority(tmp_path)
    pki.issue(tmp_path, "host", ["127.0.0.1"])
    files = TlsFiles(authority=tmp_path / "ca.crt", certificate=tmp_path / "host.crt", key=tmp_path / "host.key")
    credentials = TlsCredentials(files, tmp_path / "qemu")

    async def tls(monitor, side=credentials.as_server):
        return {"tls-creds": await add_credentials(monitor.execute, side() | {"priority": MIGRATION_PRIORITY})}

    async def migrate(source, target, fault):
        address = await listen("target", "127.0.0.1", tls, channels)
        disconnect = functools.partial(shut_down_sockets, process.pid, address)
        if fault == "refuse":
            target.kill()
        await set_channels(source, channels)
        await source.execute("migrate-set-parameters", {"max-bandwidth": 1 << (28 if fault else 40)})
        pause = not fault and must_pause("tcg", version)
        await _begin(source, address, await tls(source, credentials.as_client), pause=pause)
        if rng.random() < 0.6:  # The other moments mostly fall into the handshakes.
            while (await source.migration_status(within_s=0.05))["status"] == "setup":
                pass
        await asyncio.sleep(10 ** rng.uniform(-3, 0))
        if fault == "die":
            target.kill()
        elif fault == "hang":
            os.kill(target.pid, signal.SIGSTOP)
            await asyncio.sleep(0.3)
        if fault in ("cancel", "hang"):
            await _cancel(source, disconnect)
        async with asyncio.timeout(60 if fault else 600):
            return [status async for status in _follow(source, disconnect)][-1]

    async def main():
        await verifies("source", MEMORY_MIB)
        async with connect("source") as source:
            for fault in FAULTS:
                with machine("target", "-incoming", "defer", "-S") as target:
                    assert (await migrate(source, target, fault))["status"] != "completed"
                    await verifies("source", 1)
            with machine("target", "-incoming", "defer", "-S") as target:
                status = await migrate(source, target, "")
                assert status["status"] == "completed", status
                assert status["ram"]["multifd-bytes" if channels else "transferred"] > (MEMORY_MIB - 48) << 20
                async with connect("target") as arrived:
                    await arrived.execute("cont")
                await verifies("target", MEMORY_MIB)

    with machine("source") as process:
        asyncio.run(main())
