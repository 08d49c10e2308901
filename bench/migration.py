"""The speed of a live migration's memory copy with each kind of encryption.

Two QEMU processes copy a paused guest whose memory is full of random data, over loopback. CPU time gives the speed
that one core can sustain, which limits a migration on a fast network.
"""

import argparse
import asyncio
import contextlib
import os
import statistics
import tempfile
from pathlib import Path
from typing import Final

from bench.harness import HOST, BenchError, process_cpu_s
from plasmacloud.base import pki
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.host.agent.tls import MIGRATION_PRIORITY
from plasmacloud.vmc.host.qemu.monitor import FINAL, connect
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.tls_credentials import TlsCredentials, add_credentials

_PRIORITIES: Final = {
    "no TLS": "",
    "TLS 1.2, as used": MIGRATION_PRIORITY,
    "TLS 1.3": "NORMAL",
    "TLS 1.3 with ChaCha20": "NORMAL:-CIPHER-ALL:+CHACHA20-POLY1305",
}
_TIMEOUT_S: Final = 600.0


async def migrate(memory: Path, size: int, credentials: TlsCredentials, priority: str) -> tuple[float, float, float]:
    """Migrate a guest with this memory. Return the elapsed seconds, and the CPU seconds of the source and target."""
    qemu = find_qemu()
    sides = {
        "source": (["-object", f"memory-backend-file,id=ram,size={size},mem-path={memory}"], credentials.as_client()),
        "target": (
            ["-object", f"memory-backend-ram,id=ram,size={size}", "-incoming", "defer"],
            credentials.as_server(),
        ),
    }
    async with asyncio.timeout(_TIMEOUT_S), contextlib.AsyncExitStack() as stack:
        monitors, pids = [], []
        for name, (arguments, tls) in sides.items():
            socket = memory.with_name(f"{name}.qmp")
            argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-display", "none", "-S", *arguments]
            argv += ["-machine", "q35,memory-backend=ram", "-qmp", f"unix:{socket},server=on,wait=off"]
            process = ManagedProcess(name, argv, log_path=socket.with_suffix(".log"), env=qemu.full_environment())
            process.start()
            stack.callback(process.kill)
            monitor = await stack.enter_async_context(connect(str(socket)))
            tls_id = await add_credentials(monitor.execute, tls | {"priority": priority}) if priority else ""
            capabilities = [{"capability": each, "state": True} for each in ("events", "return-path")]
            await monitor.execute("migrate-set-capabilities", {"capabilities": capabilities})
            await monitor.execute("migrate-set-parameters", {"max-bandwidth": 1 << 40, "tls-creds": tls_id})
            monitors.append(monitor)
            pids.append(process.pid)
        (source, target), uri = monitors, f"tcp:{HOST}:{free_ports(1, HOST)[0]}"
        await target.execute("migrate-incoming", {"uri": uri})
        before_s = [process_cpu_s(pid) for pid in pids]
        await source.execute("migrate", {"uri": uri})
        while (status := await source.migration_status(within_s=1.0)).get("status") not in FINAL:
            pass
        if status["status"] != "completed" or status["ram"]["transferred"] < size:
            raise BenchError(f"the migration did not copy all memory: {status}")
        return status["total-time"] / 1000, process_cpu_s(pids[0]) - before_s[0], process_cpu_s(pids[1]) - before_s[1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--memory", type=int, default=512, metavar="MIB", help="the guest's memory")
    parser.add_argument("--rounds", type=int, default=3, help="how many migrations to take the median of")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        pki.init_authority(directory)
        pki.issue(directory, "host", [HOST])
        files = TlsFiles(authority=directory / "ca.crt", certificate=directory / "host.crt", key=directory / "host.key")
        credentials = TlsCredentials(files, directory / "qemu")
        with (directory / "memory").open("wb") as file:
            file.writelines(os.urandom(1 << 20) for _ in range(arguments.memory))
        print(find_qemu())
        for label, priority in _PRIORITIES.items():
            runs = [
                asyncio.run(migrate(directory / "memory", arguments.memory << 20, credentials, priority))
                for _ in range(arguments.rounds)
            ]
            elapsed, source, target = (arguments.memory / statistics.median(each) for each in zip(*runs, strict=True))
            print(f"{label:>22}: {elapsed:.0f} MiB/s; per CPU second, {source:.0f} MiB sent and {target:.0f} received")
