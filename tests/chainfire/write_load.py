"""A write load with one request in flight per writer, and the check that no acknowledged write was lost."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from plasmacloud.client import NotExecuted, OutcomeUnknown, SyncClient
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until


class Writers:
    """Clients that write keys of their own until told to stop, and remember what was acknowledged."""

    def __init__(self, endpoints: list[str], count: int = 4) -> None:
        self.endpoints = endpoints
        self.acknowledged: dict[bytes, bytes] = {}
        self.not_executed: set[bytes] = set()
        self.unknown: set[bytes] = set()
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._write, args=(n,)) for n in range(count)]

    def _write(self, writer: int) -> None:
        with SyncClient(self.endpoints[writer % len(self.endpoints) :] + self.endpoints, timeout=DEADLINE_S) as client:
            for n in range(50_000):
                if self._stop.is_set():
                    return
                key, value = b"w%d/%d" % (writer, n), b"%d" % n
                try:
                    client.put(key, value)
                    self.acknowledged[key] = value
                except NotExecuted:
                    self.not_executed.add(key)
                except OutcomeUnknown:
                    self.unknown.add(key)
                time.sleep(0.01)

    def wait_for(self, count: int) -> None:
        """Wait until the given number of further writes has been acknowledged."""
        goal = len(self.acknowledged) + count
        wait_until(lambda: len(self.acknowledged) >= goal, f"{count} more writes")

    def check(self, held: dict[bytes, tuple[bytes, int, int]]) -> None:
        """Assert that each acknowledged write was executed once, and that no refused write was executed."""
        assert len(self.acknowledged) > 100
        lost = [key for key, value in self.acknowledged.items() if held.get(key, (None,))[0] != value]
        assert not lost, f"{len(lost)} of {len(self.acknowledged)} acknowledged writes lost: {lost[:5]}"
        mine = {key: entry for key, entry in held.items() if key.startswith(b"w")}
        assert [key for key, entry in mine.items() if entry[1] != 1] == [], "written twice"
        assert not self.not_executed & mine.keys(), "reported as not executed, and executed"
        assert mine.keys() <= self.acknowledged.keys() | self.unknown

    def __enter__(self) -> "Writers":
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(DEADLINE_S)
            assert not thread.is_alive()


@contextmanager
def load(cluster: ChainFire) -> Iterator[Writers]:
    with Writers(cluster.endpoints) as writers:
        writers.wait_for(100)
        yield writers
        writers.wait_for(100)
