"""An NBD client that writes scattered blocks at a steady rate, and follows its disk to a new primary."""

import contextlib
import math
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from bench._disk_servers import Pool
from bench._filled_disk import PAGE_BYTES, VM
from bench.harness import BenchError
from plasmacloud.base.address import parse_address
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.shared.nbd import wire

_DEPTH: Final = 32
_STALL_S: Final = 120.0


class WritingGuest:
    """Writes to the first ``span_bytes`` of the disk, at most ``rate`` times a second."""

    def __init__(self, pool: Pool, span_bytes: int, rate: float = math.inf) -> None:
        self.written: list[int] = []
        """The offsets of the acknowledged writes."""
        self.longest_stall_s = 0.0
        self._pool, self._offsets, self._rate = pool, range(0, span_bytes, PAGE_BYTES), rate
        self._stopped = threading.Event()
        self._link: Link | None = None

    @contextlib.contextmanager
    def running(self) -> Iterator["WritingGuest"]:
        self._write([])
        with ThreadPoolExecutor(1) as executor:
            writing = executor.submit(self._run)
            try:
                yield self
            finally:
                self._stopped.set()
            writing.result()

    def _run(self) -> None:
        due_s = 0.0
        while not self._stopped.wait(max(0.0, due_s - time.monotonic())):
            began_s, offsets = time.monotonic(), random.choices(self._offsets, k=_DEPTH)
            self._write(offsets)
            self.written += offsets
            self.longest_stall_s = max(self.longest_stall_s, time.monotonic() - began_s)
            due_s = max(due_s, began_s - 0.1) + _DEPTH / self._rate
        if self._link is not None:
            self._link.release()

    def _write(self, offsets: list[int]) -> None:
        deadline_s, pages = time.monotonic() + _STALL_S, {offset: random.randbytes(PAGE_BYTES) for offset in offsets}
        while time.monotonic() < deadline_s:
            try:
                if self._link is None:
                    export = self._pool.wait(VM, bool)
                    self._link = Link(
                        dial(parse_address(export.address), export.name, None), lambda _: None, strict=False
                    )
                for answer in [self._link.ask(wire.WRITE, offset, PAGE_BYTES, pages[offset]) for offset in offsets]:
                    answer.get()
                return
            except OSError:
                self._link = None
                time.sleep(0.1)
        raise BenchError(f"the guest could not write for {_STALL_S:.0f} s")
