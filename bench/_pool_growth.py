"""The pool's long operations for `growth`. Each yields its figures, and leaves both replicas in sync."""

import contextlib
import functools
import re
import shutil
import subprocess
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from bench._filled_disk import MIB, PAGE_BYTES, VM, FilledDisk, measure
from bench._writing_guest import WritingGuest
from bench.harness import HOST, BenchError, process_cpu_s
from bench.resync import peak_mib
from plasmacloud.backup.plasma_command import PLASMA
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.base.units import parse_size
from plasmacloud.client import Client
from plasmacloud.vmc.model.records import VMS, encode_record
from plasmacloud.vmc.service.snapshots.operations import read_spec

Figures = Iterator[tuple[str, float]]

_NEW_BOOT: Final = ("unshare", "-rm", "sh", "-c", 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"')
_WITHIN_S: Final = 3600.0
_TRIAL_S: Final = 2.0


class PoolOperations:
    """Runs operations on a disk with two replicas. Without a ``rate``, its guest writes at a third of the top rate."""

    def __init__(self, disk: FilledDisk, outage_s: float, rate: float = 0) -> None:
        self._disk, self._pool, self._outage_s, self._given_rate = disk, disk.pool, outage_s, rate

    @functools.cached_property
    def _rate(self) -> float:
        if self._given_rate:
            return self._given_rate
        with WritingGuest(self._pool, self._disk.size_bytes).running() as guest:
            time.sleep(_TRIAL_S)
        return len(guest.written) / _TRIAL_S / 3

    def scattering_guest(self) -> WritingGuest:
        return WritingGuest(self._pool, self._disk.virtual_bytes, self._rate)

    def reboot(self) -> Figures:
        """Stop the secondary cleanly."""
        return self._outage(cuts_power=False)

    def power_cut(self) -> Figures:
        """Kill the primary. Its page cache survives, but the new boot ID makes it distrust all unsynced writes."""
        return self._outage(cuts_power=True)

    def _outage(self, *, cuts_power: bool) -> Figures:
        pool, primary = self._pool, self._pool.wait(VM, bool).address
        server = next(it for address, it in pool.servers.items() if (address == primary) == cuts_power)
        with self.scattering_guest().running() as guest:
            time.sleep(min(self._outage_s, _TRIAL_S))
            left_s, first = time.monotonic(), len(guest.written)
            (server.kill if cuts_power else server.stop)()
            pool.wait(VM, lambda copies: not copies.replica)
            time.sleep(self._outage_s)
            (boot_id := server.log_path.with_suffix(".boot")).write_text(str(uuid.uuid4()))
            if server.argv[0] != _NEW_BOOT[0]:
                server.argv[:0] = [*_NEW_BOOT, str(boot_id)]
            sent_before = self._counters([])["sent MiB"]  # A short resync may end before the measurement begins.
            server.start()
            pool.wait_for_servers()
            outage_s, missed = time.monotonic() - left_s, set(guest.written[first:])
            with self.measuring(guest) as figures:
                pool.wait(VM, lambda copies: copies.in_sync, _WITHIN_S)
        figures["sent MiB"] = self._counters([])["sent MiB"] - sent_before
        yield from figures.items()
        yield "time / outage", figures["s"] / outage_s
        yield "sent / missed", figures["sent MiB"] * MIB / (len(missed) * PAGE_BYTES)

    def rebuild(self) -> Figures:
        """Rebuild the secondary twice: without a guest, as nbdcopy has none, and then beside one."""
        self._drop_secondary()
        began_s = time.monotonic()
        self._set_replicas(2)
        took_s = time.monotonic() - began_s
        self._drop_secondary()
        with self._beside_guest() as figures:
            self._set_replicas(2)
        yield from figures.items()
        yield "idle MiB/s", self._disk.size_bytes / MIB / took_s
        yield "rate / nbdcopy's", self._nbdcopy_s() / took_s

    def drive_move(self) -> Figures:
        return self._command("vm", "disk", "move", VM, "root", "--class", "second", "--within", "1h")

    def scrub(self) -> Figures:
        return self._command("pool", "scrub", "--within", "1h")

    def snapshot(self) -> Figures:
        return self._command("vm", "snapshot", "create", VM, "growth")

    def full_backup(self) -> Figures:
        with self._beside_guest() as figures:
            self._disk.back_up()
        yield from figures.items()

    def _command(self, *words: str) -> Figures:
        with self._beside_guest() as figures:
            measure(*PLASMA, *words, "--endpoints", self._pool.endpoint)
        yield from figures.items()

    def _set_replicas(self, count: int) -> None:
        async def put(client: Client) -> None:
            spec, _ = await read_spec(client, VM)
            await client.put(VMS + VM, encode_record(replace(spec, replicas=count)))

        self._disk.with_client(put)
        self._pool.wait(VM, lambda copies: len(copies.complete) == len(copies.holders) == count, _WITHIN_S)

    def _drop_secondary(self) -> None:
        self._set_replicas(1)
        time.sleep(_TRIAL_S)  # The primary briefly avoids a server that it has just dropped.

    def _nbdcopy_s(self) -> float:
        if not (shutil.which("nbdkit") and shutil.which("nbdcopy")):
            raise BenchError("the rebuild needs nbdkit and nbdcopy", hint="apt install nbdkit libnbd-bin")
        target, port = self._disk.directory / "nbdcopy.raw", str(free_ports(1, HOST)[0])
        subprocess.run(["truncate", "-r", self._disk.copy, target], check=True, timeout=_WITHIN_S)
        argv = ["nbdkit", "-f", "-i", HOST, "-p", port, "file", str(target)]
        (server := ManagedProcess("nbdkit", argv, log_path=target.with_suffix(".log"))).start()
        try:
            time.sleep(1)
            return measure("nbdcopy", "--flush", self._disk.copy, f"nbd://{HOST}:{port}").seconds
        finally:
            server.stop()
            target.unlink()

    @contextlib.contextmanager
    def _beside_guest(self) -> Iterator[dict[str, float]]:
        guest = WritingGuest(self._pool, self._disk.size_bytes, self._rate)
        with guest.running(), self.measuring(guest) as figures:
            yield figures

    @contextlib.contextmanager
    def measuring(self, guest: WritingGuest) -> Iterator[dict[str, float]]:
        """Yield the figures of both servers, which are filled in at the end. They include the guest's requests."""
        pids, figures = [server.pid for server in self._pool.servers.values()], dict[str, float]()
        for pid in pids:
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # This resets the peak memory.
        before, first, guest.longest_stall_s = self._counters(pids), len(guest.written), 0.0
        yield figures
        figures |= {name: value - before[name] for name, value in self._counters(pids).items()}
        figures["peak MiB"], figures["stall ms"] = max(map(peak_mib, pids)), guest.longest_stall_s * 1000
        figures["writes/s"] = (len(guest.written) - first) / figures["s"]

    def _counters(self, pids: list[int]) -> dict[str, float]:
        logs = "".join(path.read_text() for path in self._pool.logs.values())
        sent = re.findall(r'finished a replica resync.* sent="(.*?)"', logs)
        return {
            "s": time.monotonic(),
            "read MiB": sum(int(Path(f"/proc/{pid}/io").read_text().split()[1]) for pid in pids) / MIB,
            "sent MiB": sum(parse_size(size.replace(" ", "")) for size in sent) / MIB,
            "CPU s": sum(map(process_cpu_s, pids)),
        }
